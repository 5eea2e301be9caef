# Load and judge for experiments, on the image of the nodes; see docs/internals/chaos.md. From the root of the repository:
# podman build --format docker -f deploy/docker/judge.Dockerfile -t falconq-judge .
ARG NODE=falconq-cluster:0.10.0.dev0

FROM ${NODE}
# Not among the installed libraries: the product never imports it.
COPY --chmod=0555 chaos /opt/judge/chaos
ENV PYTHONPATH=/opt/judge
USER 10001:10001
WORKDIR /runs
VOLUME /runs
HEALTHCHECK NONE
ENTRYPOINT ["python", "-m", "chaos"]
CMD ["--help"]
