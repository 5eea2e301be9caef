# The image of the workers and of the outbox's relays. Put builder.py and the client's wheel beside this file.
FROM python:3.11-slim-bookworm
COPY falconq_cluster_client-*.whl /tmp/
# Add your application's libraries to this command.
RUN pip install --no-cache-dir "$(echo /tmp/falconq_cluster_client-*.whl)[outbox]" \
    && useradd --uid 10001 --no-create-home app
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY --chown=app builder.py .
USER 10001:10001
CMD ["falconq", "worker", "builder:handlers"]
