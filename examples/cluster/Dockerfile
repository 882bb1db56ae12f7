# The image for train-kubernetes.yaml. It has never been built. In a fresh clone, with your train.py at its top:
#   docker build -f examples/cluster/Dockerfile -t IMAGE .
FROM python:3.12-slim
# FTAR and Triton compile at their first use, and NCCL needs the verbs library for RDMA.
RUN apt-get update && apt-get install -y --no-install-recommends g++ ibverbs-providers && rm -rf /var/lib/apt/lists/*
COPY . /opt/fthsdp
RUN pip install --no-cache-dir '/opt/fthsdp[cuda,rdma,s3]'
WORKDIR /job
COPY train.py .
