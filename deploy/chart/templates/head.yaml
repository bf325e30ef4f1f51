{{- $name := .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}-head}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}-head}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-tokens], verbs: [patch]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name | quote }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}-head}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-head}
subjects: [{kind: ServiceAccount, name: {{ $name }}-head, namespace: {{ .Release.Namespace | quote }}}]
---
# The head is ready only once the store runs, and the storage pods must find it before that.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-head}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "store.labels" (list . "head") }}
  ports: [{name: gcs, port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-head
  labels: {{ include "store.labels" (list . "head") }}
spec:
  serviceName: {{ $name }}-head
  # With the usual policy, an upgrade would not replace a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "store.labels" (list . "head") }}
  template:
    metadata:
      labels: {{ include "store.labels" (list . "head") }}
    spec:
      {{- include "store.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-head
      nodeSelector: {{ toJson .Values.head.nodeSelector }}
      tolerations: {{ toJson .Values.head.tolerations }}
      containers:
        - name: head
          {{- include "store.container" . | nindent 10 }}
          {{- include "store.command" "head" | nindent 10 }}
          args: [{{ $name | quote }}, 7401-7499, --port=6379]
          env:
            {{- include "store.rayVariables" . | nindent 12 }}
            - {name: RAY_grpc_client_keepalive_time_ms, value: "0"}
            - {name: RAY_grpc_client_keepalive_timeout_ms, value: "3600000"}
            # The address in the cluster's profile may be that of an earlier pod.
            - {name: RAY_ADDRESS, value: auto}
            - {name: DYNAMO_RAY_HOME, value: /var/lib/dynamo_ray/.home}
          {{- include "store.resources" .Values.head | nindent 10 }}
          ports: [{name: gcs, containerPort: 6379}]
          readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 5, timeoutSeconds: 15}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dynamo_ray}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes: [{name: shared-memory, emptyDir: {medium: Memory}}]
  volumeClaimTemplates:
    {{- include "store.disk" .Values.head | nindent 4 }}
