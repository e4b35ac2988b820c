# The operator: Python and the operator itself, no torch. Build it from the repository's root:
#   docker build -f operator/Dockerfile -t backupsync-operator .
# PYTHON_IMAGE may be any image with Python 3.11 or newer. BUILD_IMAGE, where everything is installed, needs pip
# too, and the same Python at the same path.
# The image is also the init container that brings the worker into users' own images (/opt/backupsync/installer).
ARG PYTHON_IMAGE=python:3.15-slim
ARG BUILD_IMAGE=${PYTHON_IMAGE}

FROM ${BUILD_IMAGE} AS dependencies
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
# The base's pip constraints would conflict with ours. An empty value would not override pip.conf.
ENV PIP_CONSTRAINT=/dev/null
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_CERT
WORKDIR /build
# Our code is installed outside the environment and found by a .pth file, so a code change is a small layer.
RUN python3 -m venv --without-pip /opt/backupsync/venv \
 && echo /opt/backupsync/code > "$(echo /opt/backupsync/venv/lib/python3.*/site-packages)/backupsync.pth"
COPY constraints.txt ./
RUN python3 -m pip install --quiet --constraint constraints.txt --target /opt/backend hatchling
ARG EXTRAS=operator
COPY pyproject.toml image_scripts/dependencies.py ./
RUN mkdir wanted && python3 dependencies.py "${EXTRAS}" wanted \
 && python3 -m pip --python /opt/backupsync/venv/bin/python install --quiet \
    --requirement wanted/requirements.txt --constraint wanted/constraints.txt
COPY image_scripts/installer_wheels.py ./
RUN python3 installer_wheels.py /opt/backupsync/installer

FROM dependencies AS installer
COPY LICENSE README.md ./
COPY backupsync backupsync
COPY worker_image worker_image
COPY aggregator_image aggregator_image
RUN PYTHONPATH=/opt/backend python3 -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir /installer . \
 && cp worker_image/backupsync_worker/bootstrap.py /installer

FROM dependencies AS code
COPY LICENSE README.md ./
COPY backupsync backupsync
COPY operator operator
RUN PYTHONPATH=/opt/backend python3 -m pip --python /opt/backupsync/venv/bin/python install --quiet \
    --no-deps --no-build-isolation --target /opt/backupsync/code .

FROM ${PYTHON_IMAGE}
# Any uid may run it, on a read-only root: all writes go to /tmp.
ENV PATH=/opt/backupsync/venv/bin:$PATH \
    HOME=/tmp \
    LOGNAME=backupsync \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
COPY --from=dependencies /opt/backupsync /opt/backupsync
WORKDIR /tmp
USER 65532:65532
ENTRYPOINT ["python3", "-P", "-m", "backupsync_operator"]
COPY --from=code /opt/backupsync/code /opt/backupsync/code
COPY --from=installer /installer /opt/backupsync/installer
ARG VERSION=unknown
ARG REVISION=unknown
ARG SOURCE=unknown
LABEL org.opencontainers.image.title="BackupSync operator" \
      org.opencontainers.image.description="Turns BackupSyncJobs into pods" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.source="${SOURCE}"
