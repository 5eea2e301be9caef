# The workers' image of the production files, with the tests' PostgreSQL.
ARG WORKER
FROM ${WORKER}
USER root
RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends postgresql > /dev/null 2>&1
USER 10001:10001
