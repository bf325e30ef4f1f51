# The image of the Helm chart in deploy/chart. Build it from the top of a clone:
#
#   docker build -f deploy/Dockerfile -t REGISTRY/dynamo-ray:TAG .
#
# BASE must have apt, and Python 3.14 with its headers.
ARG BASE=python:3.14-slim

FROM $BASE AS build
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev tini
WORKDIR /source
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY dynamo_ray dynamo_ray
COPY cli cli
RUN python -m venv /opt/dynamo-ray \
    && /opt/dynamo-ray/bin/pip install --no-cache-dir --constraint constraints.txt '.[lua]'
# An installation without the C extension would work too, but slowly.
RUN cd / && /opt/dynamo-ray/bin/python -c 'from dynamo_ray import native; assert native.module()'

FROM $BASE
# tini collects the processes that Ray leaves behind.
COPY --from=build /usr/bin/tini-static /usr/local/bin/tini
COPY --from=build /opt/dynamo-ray /opt/dynamo-ray
# Without this file, a plain `ray start --head` asks the metadata addresses of three clouds.
# A pod may run as any other user, who has no name and must be able to read the file too.
RUN useradd --create-home --uid 1000 ray && chmod 755 /home/ray \
    && echo 'max_workers: 0' >/home/ray/ray_bootstrap_config.yaml
ENV PATH=/opt/dynamo-ray/bin:$PATH HOME=/home/ray USER=ray RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=
USER 1000
WORKDIR /home/ray
ENTRYPOINT ["tini", "--"]
CMD ["dynamo-ray", "--help"]
