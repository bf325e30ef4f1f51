{{- $name := .Release.Name }}
{{- $labels := include "store.labels" (list . "storage") }}
{{- $readsZones := eq (include "store.zones" .) "labels" }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}-storage}
automountServiceAccountToken: {{ $readsZones }}
{{- if $readsZones }}
{{- $role := printf "dynamo-ray:%s:%s" .Release.Namespace $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $role | quote }}}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $role | quote }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role | quote }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}-storage, namespace: {{ .Release.Namespace | quote }}}]
{{- end }}
---
# A pod is ready only while a coordinator listens on its port 7400.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: clients, port: 7400}
    {{- with .Values.redisPort }}
    - {name: redis, port: {{ . }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name | quote }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  labels: {{ $labels }}
  annotations:
    dynamo-ray/values: {{ include "store.digest" . | quote }}
    dynamo-ray/disks: {{ include "store.disks" . | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name | quote }}
  # Pods start together, because none is ready alone. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "store.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-storage
      terminationGracePeriodSeconds: 60
      nodeSelector: {{ toJson .Values.storage.nodeSelector }}
      tolerations: {{ toJson .Values.storage.tolerations }}
      affinity:
        podAntiAffinity:
          {{- if .Values.storage.onePerHost }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}
          {{- end }}
          # Only preferred, because hosts may have no zones, or fewer than there are pods.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {matchLabels: {{ $labels }}}}
      containers:
        - name: storage
          {{- include "store.container" . | nindent 10 }}
          {{- include "store.command" "storage" | nindent 10 }}
          args: [$(HOST), {{ include "store.zones" . }},
                 "--address={{ $name }}-head-0.{{ $name }}-head:6379"]
          env:
            {{- include "store.rayVariables" . | nindent 12 }}
            - {name: RAY_grpc_client_keepalive_time_ms, value: "10000"}
            - {name: RAY_grpc_client_keepalive_timeout_ms, value: "20000"}
            - {name: DYNAMO_RAY_PORT_FOR_SERVICE, value: "7400"}
            - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "store.resources" .Values.storage | nindent 10 }}
          ports: [{name: clients, containerPort: 7400}]
          readinessProbe: {exec: {command: [dynamo-ray, ready]}, periodSeconds: 5, timeoutSeconds: 15, failureThreshold: 1}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dynamo_ray}
            - {name: home, mountPath: /home/ray/.dynamo_ray}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - {name: home, emptyDir: {medium: Memory}}
        - {name: shared-memory, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    {{- include "store.disk" .Values.storage | nindent 4 }}
