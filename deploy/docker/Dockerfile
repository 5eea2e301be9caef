# Build from the root of the repository: podman build --format docker -f deploy/docker/Dockerfile -t falconq-cluster .

FROM python:3.14-slim-trixie AS build
WORKDIR /build
COPY deploy/docker/requirements.txt deploy/docker/requirements-build.txt ./
# Hashes are checked where things are fetched. Nothing is compiled: pysyncobj is pure Python, and plyvel-next's wheel
# brings LevelDB with it, on x86-64 and on ARM.
RUN python -m venv /build/tools \
    && /build/tools/bin/pip install --quiet --no-cache-dir --require-hashes --only-binary :all: -r requirements-build.txt \
    && /build/tools/bin/pip wheel --quiet --no-cache-dir --require-hashes --no-build-isolation \
        --only-binary :all: --no-binary pysyncobj --wheel-dir wheels -r requirements.txt
COPY pyproject.toml README.md LICENSE ./
COPY falconq_cluster falconq_cluster
# Some wheels bring their C sources, type stubs and .proto files, which a running node never reads, and it highlights no
# source code. The last step removes only the bytecode of modules that a node seldom or never imports, so those
# still work: Pydantic's other APIs, Google's API descriptions, cffi's parser of C, Pygments' output, Rich's tables of
# Unicode, OpenTelemetry's metrics, logs and draft conventions, and the adapters for libraries that the image lacks.
RUN /build/tools/bin/pip wheel --quiet --no-deps --no-build-isolation --no-index --wheel-dir wheels . \
    && python -m venv --without-pip /opt/falconq \
    && /build/tools/bin/pip --python /opt/falconq/bin/python install --quiet --no-deps --no-index wheels/*.whl \
    && find /opt/falconq -type f -regextype posix-extended -regex '.*\.(pyx|px[di]|pyi|[ch]|proto)' -delete \
    && find /opt/falconq -type f -path '*/pygments/lexers/*' ! -name '__init__.*' ! -name '_mapping.*' -delete \
    && find /opt/falconq -name '*.pyc' ! -name '__init__.*' ! -name 'otel_*' \( \
        -path '*/pydantic/v1/*' -o -path '*/pydantic/deprecated/*' -o -path '*/pydantic/experimental/*' \
        -o -path '*/google/api/*' -o -path '*/cffi/*' -o -path '*/pycparser/*' \
        -o -path '*/pygments/formatters/*' -o -path '*/pygments/styles/*' -o -path '*/rich/_unicode_data/*' \
        -o -path '*/opentelemetry/sdk/metrics/*' -o -path '*/opentelemetry/sdk/*logs/*' -o -path '*/semconv/_incubating/*' \
        -o -path '*/falconq_cluster/celery/*' -o -path '*/falconq_cluster/tasks/*' -o -path '*/falconq_cluster/testing/*' \
        -o -path '*/falconq_cluster/outbox/*' -o -path '*/urllib3/contrib/*' \) -delete

FROM python:3.14-slim-trixie
ARG VERSION=0.11.0.dev0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="FalconQ Cluster" \
      org.opencontainers.image.description="A replicated message broker behind plain HTTP, with priority levels on a Raft log" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
# A running node installs nothing, so pip would only serve an intruder. The module ensurepip holds a second copy of it.
RUN rm -r /usr/local/bin/pip* /usr/local/lib/python3.14/site-packages/pip* /usr/local/lib/python3.14/ensurepip \
    && groupadd --system --gid 10001 falconq \
    && useradd --system --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/falconq --shell /usr/sbin/nologin falconq \
    && install -d -o 10001 -g 10001 -m 0750 /var/lib/falconq
COPY --from=build /opt/falconq /opt/falconq
COPY --chmod=0555 deploy/docker/healthcheck.py /opt/falconq/healthcheck.py
COPY --chmod=0555 deploy/docker/falconq /opt/falconq/bin/falconq
# The judge and the labeller of the chaos experiments. The product never imports them, so they are not among its libraries.
COPY --chmod=0555 chaos /opt/judge/chaos
COPY deploy/docker/bytecode.py /opt/falconq/bytecode.py
RUN PYTHONPATH=/opt/judge /opt/falconq/bin/python /opt/falconq/bytecode.py
ENV PATH=/opt/falconq/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    FALCONQ_DATA_DIR=/var/lib/falconq/data \
    FALCONQ_HTTP_ADDRESS=0.0.0.0:8080
USER 10001:10001
WORKDIR /var/lib/falconq
VOLUME /var/lib/falconq
EXPOSE 8080 7000
# SIGTERM, the default, is a clean stop: leadership moves, requests end, exit code 0.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 CMD ["python", "/opt/falconq/healthcheck.py"]
ENTRYPOINT ["falconq"]
CMD ["serve"]
