# The worker: Python, torch, the worker itself, and what the examples need. Build it from the repository's root:
#   docker build -f worker_image/Dockerfile -t backupsync-worker .
# It also has the aggregator, which runs in this image if the program defines the optimizer.
# PYTHON_IMAGE may be any image with Python 3.11 or newer and pip. If it contains torch (for CUDA, say), that
# is used. Otherwise torch comes from the package index, by default with CUDA. TORCH_BACKEND selects another of
# PyTorch's builds, such as cpu for a smaller image or cu126 for an older driver.
ARG PYTHON_IMAGE=python:3.15-slim

# torch.compile needs a compiler and Python's headers, and so do the operations that torch hands to Triton.
# Debian's torch has its headers in a separate package. NCCL needs the verbs libraries for RDMA.
FROM ${PYTHON_IMAGE} AS base
RUN missing=""; \
    command -v g++ >/dev/null || missing="g++"; \
    test -e "$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" \
    || missing="$missing python3-dev"; \
    ! dpkg --status python3-torch >/dev/null 2>&1 || missing="$missing libtorch-dev"; \
    ldconfig -p | grep -q 'libibverbs\.so\.1 ' || missing="$missing libibverbs1 ibverbs-providers"; \
    ! dpkg --status libibverbs1 >/dev/null 2>&1 || dpkg --status ibverbs-providers >/dev/null 2>&1 \
    || missing="$missing ibverbs-providers"; \
    if [ -z "$missing" ]; then exit 0; fi; \
    apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends $missing >/dev/null \
    && apt-get clean && rm -rf /var/lib/apt/lists/* \
    || echo "WARNING: could not install $missing, so torch.compile or RDMA will not work in this image" >&2

FROM base AS dependencies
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
 && echo 'import site; site.addsitedir("/opt/backupsync/code")' \
    > "$(echo /opt/backupsync/venv/lib/python3.*/site-packages)/backupsync.pth"
COPY constraints.txt ./
RUN python3 -m pip install --quiet --constraint constraints.txt --target /opt/backend hatchling
ARG TORCH_BACKEND
# uv knows PyTorch's own index, which has the other builds. Those for an older CUDA end at an older torch, so our
# pin becomes an upper bound, as does that of sympy, which torch 2.6 pins itself. The installed torch is then pinned,
# or the next step could replace it with the default build.
RUN [ -z "${TORCH_BACKEND}" ] || python3 -m pip show --quiet torch 2>/dev/null \
 || { python3 -m pip install --quiet --constraint constraints.txt --target /opt/uv uv \
      && sed -i -E 's/^(torch|sympy)==/\1<=/' constraints.txt \
      && /opt/uv/bin/uv pip install --quiet --no-cache --compile-bytecode --torch-backend "${TORCH_BACKEND}" \
         --python /opt/backupsync/venv/bin/python --constraints constraints.txt 'torch>=2.6' \
      && /opt/uv/bin/uv pip freeze --no-cache --python /opt/backupsync/venv/bin/python \
         | grep '^torch==' >> constraints.txt; }
ARG EXTRAS=worker,aggregator,s3,examples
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
COPY worker_image worker_image
COPY aggregator_image aggregator_image
RUN PYTHONPATH=/opt/backend python3 -m pip --python /opt/backupsync/venv/bin/python install --quiet \
    --no-deps --no-build-isolation --target /opt/backupsync/code .

FROM base
# Any uid may run it, on a read-only root: all writes go to /tmp. GKE mounts the driver in /usr/local/nvidia.
# The environment's pip.conf has taken over the base's PIP_CONSTRAINT.
ENV PATH=/opt/backupsync/venv/bin:$PATH:/usr/local/nvidia/bin \
    LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/usr/local/nvidia/lib64 \
    PIP_CONSTRAINT="" \
    HOME=/tmp \
    LOGNAME=backupsync \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
COPY --from=dependencies /opt/backupsync /opt/backupsync
# Where the user's program is copied or mounted.
WORKDIR /program
USER 65532:65532
ENTRYPOINT ["python3", "-P", "-m", "backupsync_worker"]
COPY --from=code /opt/backupsync/code /opt/backupsync/code
ARG VERSION=unknown
ARG REVISION=unknown
ARG SOURCE=unknown
LABEL org.opencontainers.image.title="BackupSync worker" \
      org.opencontainers.image.description="Computes the gradients of one rank of a BackupSyncJob" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.source="${SOURCE}"
