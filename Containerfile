# Three images, none of which runs as root. See docs/how-to/deploying.md.
#
#   podman build --target cpu -t p2pcodistill:cpu .      or: docker build -f Containerfile ...
#   podman build --target cuda -t p2pcodistill:cuda .
#   podman build --target relay -t p2pcodistill:relay .
ARG BASE=docker.io/library/python:3.15-slim

FROM ${BASE} AS python
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates tini \
    && rm -rf /var/lib/apt/lists/* \
    && python3 -m venv /opt/p2pcodistill \
    && useradd --uid 10001 --user-group --no-log-init p2pcodistill \
    && install -d -o p2pcodistill -g p2pcodistill /data
# PyTorch looks up the user's name, which --user may leave without one; USER answers for it.
ENV PATH=/opt/p2pcodistill/bin:$PATH PIP_NO_CACHE_DIR=1 LANG=C.UTF-8 \
    USER=p2pcodistill HOME=/tmp HF_HOME=/data/huggingface
COPY constraints.txt /opt/p2pcodistill/
WORKDIR /data
EXPOSE 5600
# tini collects processes that have lost their parent, and passes signals on to the node alone.
ENTRYPOINT ["tini", "--", "p2pcodistill"]
CMD ["--help"]

FROM python AS wheel
COPY . /source
RUN pip wheel --no-deps --wheel-dir /wheel /source

FROM python AS relay
COPY nodes/services/relay-requirements.txt /opt/p2pcodistill/
COPY --from=wheel /wheel /wheel
RUN pip install -c /opt/p2pcodistill/constraints.txt -r /opt/p2pcodistill/relay-requirements.txt \
    && pip install --no-deps /wheel/*.whl
USER 10001:10001

# PyTorch's wheels bring the CUDA libraries; the driver is the host's. Triton compiles its launchers with gcc.
FROM python AS cuda
ARG TORCH_INDEX=https://pypi.org/simple
ARG EXTRAS=fine-tuning,transformers
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/* \
    && pip install -c /opt/p2pcodistill/constraints.txt --no-deps --index-url "$TORCH_INDEX" torch \
    && pip install -c /opt/p2pcodistill/constraints.txt --extra-index-url "$TORCH_INDEX" torch
COPY --from=wheel /wheel /wheel
RUN pip install -c /opt/p2pcodistill/constraints.txt "$(echo /wheel/*.whl)${EXTRAS:+[$EXTRAS]}"
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility
USER 10001:10001

FROM python AS cpu
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ARG EXTRAS=fine-tuning,transformers
RUN pip install -c /opt/p2pcodistill/constraints.txt --no-deps --index-url "$TORCH_INDEX" torch
COPY --from=wheel /wheel /wheel
RUN pip install -c /opt/p2pcodistill/constraints.txt "$(echo /wheel/*.whl)${EXTRAS:+[$EXTRAS]}"
USER 10001:10001
