# The image for train-kubernetes.yaml. It has never been built. In a fresh clone, with your train.py at its top:
#   docker build -f examples/cluster/Dockerfile -t IMAGE .
FROM python:3.14-slim
# FTAR and Triton compile at their first use, and NCCL needs the verbs library for RDMA.
RUN apt-get update && apt-get install -y --no-install-recommends g++ ibverbs-providers && rm -rf /var/lib/apt/lists/*
# GKE mounts the host's driver here, and does not tell the container.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin
COPY . /opt/fthsdp
# This torch is built for CUDA 13.0. The hosts' nvidia-smi must show that version or a later one.
RUN pip install --no-cache-dir torch==2.14.1 '/opt/fthsdp[cuda,rdma,s3]'
WORKDIR /job
COPY train.py .
