# Four replicas of two pods each, and one spare pod. IMAGE has fthsdp and train.py.
#   kubectl create secret generic fthsdp --from-literal=FTHSDP_TOKEN=$(openssl rand -hex 16)
#   kubectl apply -f examples/cluster/train-kubernetes.yaml
# Evicting a node's pod moves its replica to the spare. Evicting the launcher's saves and restarts the job.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: fthsdp}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Ti}
---
apiVersion: v1
kind: Service
metadata: {name: fthsdp-launcher}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: fthsdp-launcher}
---
apiVersion: batch/v1
kind: Job
metadata: {name: fthsdp-launcher}
spec:
  podReplacementPolicy: Failed  # one launcher at a time
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
  template:
    metadata:
      labels: {app: fthsdp-launcher}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120
      containers:
        - name: launcher
          image: IMAGE
          command: [fthsdp, launch, --replicas=4, --ranks=16, --ranks-per-node=8, --interface=eth0, --folder=/shared/run]
          env: [{name: FTHSDP_NOTICE_SECONDS, value: "100"}]
          envFrom: [{secretRef: {name: fthsdp}}]
          volumeMounts: [{name: shared, mountPath: /shared}]
      volumes:
        - {name: shared, persistentVolumeClaim: {claimName: fthsdp}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: fthsdp-nodes}
spec:
  parallelism: 9
  backoffLimit: 1000
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120
      containers:
        - name: node
          image: IMAGE
          command: [fthsdp, node, "fthsdp-launcher:29650", --, train.py]
          env: [{name: FTHSDP_NOTICE_SECONDS, value: "100"}]
          envFrom: [{secretRef: {name: fthsdp}}]
          resources:
            # The name of the RDMA resource is your device plugin's: see kubectl describe node.
            limits: {nvidia.com/gpu: "8", rdma/rdma_shared_device_a: "1"}
          securityContext:
            capabilities: {add: [IPC_LOCK]}  # RDMA NICs only reach locked memory
          volumeMounts:
            - {name: shared, mountPath: /shared}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: shared, persistentVolumeClaim: {claimName: fthsdp}}
        - {name: shm, emptyDir: {medium: Memory}}
