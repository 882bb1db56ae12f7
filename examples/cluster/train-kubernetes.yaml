# Four replicas of two pods each, and one spare pod. IMAGE has fthsdp and train.py, and the cluster has JobSet.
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
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata: {name: fthsdp}
spec:
  # The launcher decides. When its Job completes or fails for good, the nodes are removed too.
  successPolicy: {operator: All, targetReplicatedJobs: [launcher]}
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
  replicatedJobs:
    - name: launcher
      replicas: 1
      template:
        spec:
          parallelism: 1
          completions: 1
          backoffLimit: 3
          podReplacementPolicy: Failed  # one launcher at a time
          podFailurePolicy:
            rules:
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: FailJob  # bad input
                onExitCodes: {operator: In, values: [2]}
          template:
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
    # Each node is a Job of its own, because the pods of one Job share a back-off that grows to ten minutes.
    - name: node
      replicas: 9
      template:
        spec:
          parallelism: 1
          completions: 1
          backoffLimit: 1000
          template:
            spec:
              restartPolicy: OnFailure  # after the launcher's eviction, nodes restart in place and wait for the next one
              terminationGracePeriodSeconds: 120
              containers:
                - name: node
                  image: IMAGE
                  command: [fthsdp, node, "fthsdp-launcher-0-0.fthsdp:29650", --, train.py]
                  env:
                    - {name: FTHSDP_NOTICE_SECONDS, value: "100"}
                    # Failures are held against the machine, and not against the pod.
                    - {name: FTHSDP_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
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
