# A Ray cluster for dynamo_ray on Kubernetes, by KubeRay 1.7: `kubectl apply -f deploy/kuberay/kuberay.yaml`.
# First apply kuberay-storage.yaml. It has the disks and the token, so that deleting this file keeps them.
#
# NOT TRIED ON KUBERNETES. It was checked against the schema of KubeRay 1.7's RayCluster, and the tests
# hold it to what a store needs. Then, with the cluster up:
#
#   kubectl exec -it HEAD_POD -- \
#     dynamo-ray start carts --data-dir /var/lib/dynamo_ray/carts --ray-address auto
#
# Replace: the image, the zones, the market types (`on-demand` or `spot`) and the sizes.
#
# The store encrypts its connections with its secret (docs/operating/security.md). Add `--encrypt ray` to use
# the certificates that KubeRay gives the pods (RayClusterMTLS, which sets RAY_TLS_SERVER_CERT and the like).
#
# For Redis clients, add `--redis-port 6379` and a Service (docs/reference/kuberay.md). They need those
# certificates, or else `--encrypt off`. They connect to the workers' pods: port 6379 of the head's pod is Ray's.

# Lets Kubernetes evict one storage pod at a time. Keep minAvailable at their number less one:
# maxUnavailable and percentages do not work for the pods of a RayCluster.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: dynamo-ray}
spec:
  minAvailable: 2
  selector: {matchLabels: {ray.io/cluster: dynamo-ray, dynamo-ray/storage: "true"}}
---
apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: dynamo-ray}
spec:
  rayVersion: 2.61.0
  authOptions: {mode: token, secretName: dynamo-ray-token}
  # Without this every actor is lost with the head's pod. It is alpha: start the operator with
  # --feature-gates=GCSFaultToleranceEmbeddedStorage=true
  gcsFaultToleranceOptions:
    backend: rocksdb
    storage: {size: 10Gi, deletionPolicy: Retain}
  # Storage is not elastic: nobody takes a machine away because it looks idle, and a changed manifest
  # does not replace all pods at once.
  enableInTreeAutoscaling: false
  upgradeStrategy: {type: None}
  headGroupSpec:
    # No storage on the head: --num-cpus=0 keeps tasks away, and it has no label of ours.
    rayStartParams: {num-cpus: "0"}
    template:
      spec:
        terminationGracePeriodSeconds: 60
        # The image's user `ray` must be able to write on the disk. The rest, with the container's
        # securityContext, is for Pod Security `restricted`.
        securityContext: &user
          {fsGroup: 1000, runAsUser: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
        containers:
          - name: ray-head
            # With a wheel in `dist`, as in docs/operating/machines.md:
            # FROM rayproject/ray:2.61.0-py314
            # COPY dist /tmp/dist
            # RUN pip install "$(ls /tmp/dist/dynamo_ray-0.12.0.dev0-*.whl)[lua]"
            image: &image registry.example/dynamo-ray:0.12.0.dev0
            # KubeRay copies this to the init containers that it adds.
            securityContext: &unprivileged {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
            # What each is for is in cluster.yaml.
            env:
              - {name: RAY_grpc_client_keepalive_time_ms, value: "0"}
              - {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "86400"}
              - {name: RAY_gcs_rpc_server_connect_timeout_s, value: "60"}
              - {name: RAY_health_check_timeout_ms, value: "600000"}
              - {name: RAY_grpc_client_keepalive_timeout_ms, value: "3600000"}
              - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "0"}
              - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
              - {name: RAY_USAGE_STATS_REPORT_URL, value: ""}
              - {name: DYNAMO_RAY_HOME, value: /var/lib/dynamo_ray/home}
            resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 4Gi}}
            ports: [{containerPort: 6379, name: gcs}]
            volumeMounts: [{name: data, mountPath: /var/lib/dynamo_ray}]
        volumes: [{name: data, persistentVolumeClaim: {claimName: dynamo-ray-head}}]
  # One group for each machine: the pods of a group have the same labels, and a label names one disk.
  workerGroupSpecs:
    - groupName: m1
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {dynamo-ray/machine: m1, dynamo-ray/zone: a, ray.io/market-type: REPLACE}
      rayStartParams: {}
      template:
        metadata: {labels: {dynamo-ray/storage: "true"}}
        spec:
          # The time of Ray's drain, and 30 s in which the pod ends and closes its node's log.
          terminationGracePeriodSeconds: 90
          securityContext: *user
          nodeSelector: {topology.kubernetes.io/zone: REPLACE-zone-a}
          containers: &storage
            - name: ray-worker
              image: *image
              securityContext: *unprivileged
              env:
                - {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "86400"}
                - {name: RAY_gcs_rpc_server_connect_timeout_s, value: "60"}
                - {name: RAY_health_check_timeout_ms, value: "600000"}
                - {name: RAY_grpc_client_keepalive_time_ms, value: "10000"}
                - {name: RAY_grpc_client_keepalive_timeout_ms, value: "20000"}
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "60"}
                - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
                - {name: RAY_USAGE_STATS_REPORT_URL, value: ""}
                - {name: DYNAMO_RAY_HOME, value: /var/lib/dynamo_ray/home}
              # All data is in memory: docs/operating/sizing.md says how much that is. A limit above the request
              # would make the node the first to be killed.
              resources: {requests: {cpu: "2", memory: 16Gi}, limits: {memory: 16Gi}}
              # KubeRay's own probe wants an answer within 2 s. Ray takes one of them while its head is
              # away, so a busy pod would be started again after ten minutes.
              livenessProbe:
                httpGet: {path: /api/healthz, port: 52365}
                initialDelaySeconds: 30
                periodSeconds: 5
                timeoutSeconds: 10
                failureThreshold: 120
              # Waits for the store's data and votes. Before `dynamo-ray start`, only for Ray.
              readinessProbe:
                exec: {command: [dynamo-ray, ready]}
                periodSeconds: 5
                timeoutSeconds: 15
                failureThreshold: 1
              volumeMounts: [{name: data, mountPath: /var/lib/dynamo_ray}]
          volumes: [{name: data, persistentVolumeClaim: {claimName: dynamo-ray-m1}}]
    - groupName: m2
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {dynamo-ray/machine: m2, dynamo-ray/zone: b, ray.io/market-type: REPLACE}
      rayStartParams: {}
      template:
        metadata: {labels: {dynamo-ray/storage: "true"}}
        spec:
          terminationGracePeriodSeconds: 90
          securityContext: *user
          nodeSelector: {topology.kubernetes.io/zone: REPLACE-zone-b}
          containers: *storage
          volumes: [{name: data, persistentVolumeClaim: {claimName: dynamo-ray-m2}}]
    - groupName: m3
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {dynamo-ray/machine: m3, dynamo-ray/zone: c, ray.io/market-type: REPLACE}
      rayStartParams: {}
      template:
        metadata: {labels: {dynamo-ray/storage: "true"}}
        spec:
          terminationGracePeriodSeconds: 90
          securityContext: *user
          nodeSelector: {topology.kubernetes.io/zone: REPLACE-zone-c}
          containers: *storage
          volumes: [{name: data, persistentVolumeClaim: {claimName: dynamo-ray-m3}}]
