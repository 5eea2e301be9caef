# The image of the workers and of the outbox's relays. Put builder.py beside this file.
# docs/operate/production.md has the command, which names the two folders of FalconQ's checkout that make the client.
FROM python:3.14-slim-trixie
COPY --from=client . /src/clients/python
COPY --from=package . /src/falconq_cluster
# Add your application's libraries to this command.
RUN pip install --no-cache-dir '/src/clients/python[outbox]' \
    && useradd --uid 10001 --no-create-home app
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY --chown=app builder.py .
USER 10001:10001
CMD ["falconq", "worker", "builder:handlers"]
