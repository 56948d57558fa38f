# Image for both servers and sites. Build it from the repository root:
#   docker build -f deploy/Dockerfile -t foedus:0.9.0 .
# For a server-only image without torch: --build-arg EXTRAS=server,postgres,s3
# To add the packages that a task imports: --build-arg TASK_PACKAGES="nibabel pydicom"
# The tag follows Python's and Debian's security updates if you build with --pull.
# In production, pin it by digest: --build-arg BASE=python:3.11-slim-trixie@sha256:…
ARG BASE=python:3.11-slim-trixie

FROM ${BASE} AS build
ARG EXTRAS=server,dashboard,metrics,postgres,s3,azure,gcs,torch,cluster,huggingface,sklearn,tables
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
RUN python -m venv /opt/foedus
WORKDIR /source
COPY . .
ARG TASK_PACKAGES=""
RUN /opt/foedus/bin/pip install -c constraints.txt ".[${EXTRAS}]" ${TASK_PACKAGES}
# pip succeeds even if the C kernels fail to compile, and foedus would then use NumPy code that is several times slower.
RUN ls /opt/foedus/lib/python*/site-packages/foedus/aggregators/compute/_kernels.*so \
    /opt/foedus/lib/python*/site-packages/foedus/privacy/committee/mpc/_gates.*so

FROM ${BASE}
COPY --from=build /opt/foedus /opt/foedus
RUN groupadd --system --gid 10001 foedus \
    && useradd --system --uid 10001 --gid 10001 --home-dir /var/lib/foedus --shell /usr/sbin/nologin foedus \
    && install --directory --mode=0700 --owner=10001 --group=10001 /var/lib/foedus
ENV PATH=/opt/foedus/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
# On a GPU, torch runs some eager operators through Triton, which needs a C compiler. This stage has none.
ENV TORCH_DISABLE_NATIVE_JIT=1
USER 10001:10001
WORKDIR /var/lib/foedus
# All state is here; the rest of the file system may be read-only (with a tmpfs on /tmp).
VOLUME /var/lib/foedus
EXPOSE 8443
STOPSIGNAL SIGTERM
ENTRYPOINT ["foedus"]
CMD ["--help"]
