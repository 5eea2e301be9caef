# An application's image for the production files: the client with the extra `outbox`, and the tests' PostgreSQL.
ARG NODE
FROM python:3.11-slim-bookworm AS database
RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends postgresql > /dev/null 2>&1
RUN pip install --quiet --no-cache-dir --target /extra 'psycopg[binary]' \
    && useradd --uid 10001 --no-create-home app

FROM ${NODE} AS node

FROM database
COPY --from=node /opt/falconq /opt/falconq
ENV PATH=/opt/falconq/bin:$PATH PYTHONPATH=/extra
WORKDIR /app
COPY builder.py .
