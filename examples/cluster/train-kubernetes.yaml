# Four replicas of two pods each, and one spare pod. The cluster needs JobSet and a bucket, but no shared volume.
# Build IMAGE from the Dockerfile beside this file, and put in your s3://BUCKET/PREFIX.
# The JobSet's name and namespace identify the job, so a copy of this file under another name is another job.
# An existing job must keep its --checkpoints URL, or it begins again at step 0. For a job that began with the
# manifest of release 0.6, remove /$(NAMESPACE)/$(JOBSET) below, and give any copy of the file another PREFIX.
#   kubectl create secret generic fthsdp --from-literal=FTHSDP_TOKEN=$(openssl rand -hex 16) \
#       --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl apply -f examples/cluster/train-kubernetes.yaml
#   kubectl exec job/fthsdp-launcher-0 -- fthsdp status /scratch/run
# Tests run the commands in namespaces, and the Jobs on a control plane without machines. These have never run it:
# JobSet's controller, a kubelet, cluster DNS, the image, and GPU or RDMA devices. The requests are estimates.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata: {name: fthsdp}
spec:
  # The launcher decides. When its Job completes or fails for good, the nodes are removed too.
  successPolicy: {operator: All, targetReplicatedJobs: [launcher]}
  # The launcher's name must stop leading to a pod on a dead machine.
  network: {enableDNSHostnames: true, publishNotReadyAddresses: false}
  replicatedJobs:
    - name: launcher
      replicas: 1
      template:
        spec:
          parallelism: 1
          completions: 1
          # Add no podFailurePolicy: with one, a pod on a dead machine is never replaced. So evictions and bad
          # input count alike. After that many, delete the JobSet and apply it again, which continues the job.
          backoffLimit: 8
          podReplacementPolicy: TerminatingOrFailed
          template:
            # Karpenter moves pods to pack machines, and each move of this one would restart all replicas.
            metadata: {annotations: {karpenter.sh/do-not-disrupt: "true"}}
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120
              tolerations:  # nothing trains without this pod, and the default is to wait five minutes
                - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 20}
                - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 20}
              containers:
                - name: launcher
                  image: IMAGE
                  command: [fthsdp, launch, --replicas=4, --ranks=16, --ranks-per-node=8, --interface=eth0,
                            --folder=/scratch/run, "--checkpoints=s3://BUCKET/PREFIX/$(NAMESPACE)/$(JOBSET)"]
                  env:
                    - {name: JOBSET, valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}}
                    - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                    - {name: FTHSDP_NOTICE_SECONDS, value: "100"}
                  envFrom: [{secretRef: {name: fthsdp}}]
                  resources:
                    requests: {cpu: "2", memory: 4Gi, ephemeral-storage: 2Gi}
                  volumeMounts: [{name: scratch, mountPath: /scratch}]
              volumes: [{name: scratch, emptyDir: {}}]
    # Each node is a Job of its own, because the pods of one Job share a back-off that grows to ten minutes.
    - name: node
      replicas: 9
      template:
        spec:
          parallelism: 1
          completions: 1
          backoffLimit: 20  # one node beyond it fails the JobSet; restarts of ranks do not count
          podReplacementPolicy: TerminatingOrFailed
          template:
            spec:
              restartPolicy: OnFailure  # after the launcher's eviction, nodes restart in place and wait for the next one
              terminationGracePeriodSeconds: 120
              shareProcessNamespace: true  # the pod's first process then reaps the loader workers of dead ranks
              containers:
                - name: node
                  image: IMAGE
                  command: [fthsdp, node, "$(JOBSET)-launcher-0-0.$(JOBSET):29650", --, train.py]
                  env:
                    - {name: JOBSET, valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}}
                    - {name: FTHSDP_NOTICE_SECONDS, value: "100"}
                    # Failures are held against the machine, and not against the pod.
                    - {name: FTHSDP_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
                  envFrom: [{secretRef: {name: fthsdp}}]
                  resources:
                    # Ask for most of a machine: a pod that uses more than it requests is evicted first.
                    requests: {cpu: "64", memory: 768Gi, ephemeral-storage: 50Gi}
                    # The name of the RDMA resource is your device plugin's: see kubectl describe node.
                    # RoCE also needs a secondary network, in the pod's annotation k8s.v1.cni.cncf.io/networks.
                    limits: {nvidia.com/gpu: "8", rdma/rdma_shared_device_a: "1"}
                  securityContext:
                    capabilities: {add: [IPC_LOCK]}  # RDMA NICs only reach locked memory
                  volumeMounts:
                    - {name: scratch, mountPath: /scratch}
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - {name: scratch, emptyDir: {}}
                - {name: shm, emptyDir: {medium: Memory}}
