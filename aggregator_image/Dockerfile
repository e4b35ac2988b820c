# The aggregator: Python, torch and the aggregator itself. Build it from the repository's root:
#   docker build -f aggregator_image/Dockerfile -t backupsync-aggregator .
# PYTHON_IMAGE may be any image with Python 3.11 or newer and pip. If it contains torch, that is used. Otherwise
# the image gets PyTorch's CPU build, without 4 GB of CUDA libraries, as the aggregator uses no GPU. If you set
# PIP_INDEX_URL or PIP_EXTRA_INDEX_URL, or PyTorch's index is unreachable, torch comes from pip's index instead.
ARG PYTHON_IMAGE=python:3.15-slim

FROM ${PYTHON_IMAGE} AS dependencies
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
# The base's pip constraints would conflict with ours. An empty value would not override pip.conf.
ENV BASE_CONSTRAINT="${PIP_CONSTRAINT}"
ENV PIP_CONSTRAINT=/dev/null
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_CERT
WORKDIR /build
COPY image_scripts/environment.py ./
# Our code is installed outside the environment and found by a .pth file, so a code change is a small layer.
RUN python3 environment.py create /opt/backupsync/venv \
 && echo /opt/backupsync/code > "$(echo /opt/backupsync/venv/lib/python3.*/site-packages)/backupsync.pth"
COPY constraints.txt ./
RUN python3 -m pip install --quiet --constraint constraints.txt --target /opt/backend hatchling
# uv knows PyTorch's own index, which has the CPU builds.
RUN python3 -m pip show --quiet torch 2>/dev/null || [ -n "${PIP_INDEX_URL}${PIP_EXTRA_INDEX_URL}" ] \
 || { python3 -m pip install --quiet --constraint constraints.txt --target /opt/uv uv \
      && /opt/uv/bin/uv pip install --quiet --no-cache --compile-bytecode --torch-backend cpu \
         --python /opt/backupsync/venv/bin/python --constraints constraints.txt torch; } \
 || echo "WARNING: could not install torch's CPU build, so this image gets the larger default build" >&2
ARG EXTRAS=aggregator,s3
COPY pyproject.toml image_scripts/dependencies.py ./
# --no-warn-conflicts: conflicts among the base image's packages are not ours to report.
RUN mkdir wanted && python3 dependencies.py "${EXTRAS}" wanted \
 && python3 -m pip --python /opt/backupsync/venv/bin/python install --quiet --no-warn-conflicts \
    --requirement wanted/requirements.txt --constraint wanted/constraints.txt
COPY worker_image/backupsync_worker/bootstrap.py backupsync_worker/
RUN touch backupsync_worker/__init__.py && chmod a+r environment.py \
 && PIP_CONSTRAINT="${BASE_CONSTRAINT}" python3 environment.py constrain /opt/backupsync/venv
USER 65532:65532
RUN HOME=/tmp LOGNAME=backupsync python3 environment.py check /opt/backupsync/venv
USER 0:0

FROM dependencies AS code
COPY LICENSE README.md ./
COPY backupsync backupsync
COPY aggregator_image aggregator_image
RUN PYTHONPATH=/opt/backend python3 -m pip --python /opt/backupsync/venv/bin/python install --quiet \
    --no-deps --no-build-isolation --target /opt/backupsync/code .

FROM ${PYTHON_IMAGE}
# Any uid may run it, on a read-only root: all writes go to /tmp.
# The environment's pip.conf has taken over the base's PIP_CONSTRAINT.
ENV PATH=/opt/backupsync/venv/bin:$PATH \
    PIP_CONSTRAINT="" \
    HOME=/tmp \
    LOGNAME=backupsync \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
COPY --from=dependencies /opt/backupsync /opt/backupsync
WORKDIR /tmp
USER 65532:65532
ENTRYPOINT ["python3", "-P", "-m", "backupsync_aggregator"]
COPY --from=code /opt/backupsync/code /opt/backupsync/code
ARG VERSION=unknown
ARG REVISION=unknown
ARG SOURCE=unknown
LABEL org.opencontainers.image.title="BackupSync aggregator" \
      org.opencontainers.image.description="Averages the first N gradients of every iteration of a BackupSyncJob" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.source="${SOURCE}"
