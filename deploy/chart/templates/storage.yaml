{{- include "dynamo-ray.values" . }}
{{- $name := .Values.name }}
{{- $labels := include "dynamo-ray.labels" (list . "storage") }}
{{- $account := include "dynamo-ray.account" (list . "storage") }}
{{- $readsZones := eq (include "dynamo-ray.zones" .) "labels" }}
{{- $others := dict "matchLabels" (print "own: " $labels | fromYaml).own }}
{{- $affinity := merge (deepCopy .Values.affinity) (dict "podAntiAffinity" dict) }}
{{- $apart := $affinity.podAntiAffinity }}
{{- if .Values.storage.onePerHost }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $_ := set $apart $key (append (dig $key list $apart) (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $others)) }}
{{- end }}
{{- /* Only preferred, because hosts may have no zones, or fewer than there are pods. */}}
{{- $key := "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $_ := set $apart $key (append (dig $key list $apart) (dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $others))) -}}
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
{{- if not .Values.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $account }}}
{{- end }}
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
subjects: [{kind: ServiceAccount, name: {{ $account | quote }}, namespace: {{ .Release.Namespace | quote }}}]
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  labels: {{ $labels }}
  annotations:
    dynamo-ray/values: {{ include "dynamo-ray.digest" . | quote }}
    dynamo-ray/disks: {{ include "dynamo-ray.disks" . | quote }}
    dynamo-ray/chart: {{ .Values.all | quote }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name | quote }}
  # Pods start together, because none is ready alone.
  podManagementPolicy: Parallel
  # The head's pod replaces outdated pods, because only the store knows when the next one may go.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      {{- include "dynamo-ray.podMetadata" (list . "storage") | nindent 6 }}
    spec:
      {{- include "dynamo-ray.pod" (dict "root" . "account" $account "usesApi" $readsZones "place" .Values.storage "affinity" $affinity) | nindent 6 }}
        - {name: shared-memory, emptyDir: {medium: Memory}}
      terminationGracePeriodSeconds: 60
      containers:
        - name: storage
          {{- include "dynamo-ray.container" . | nindent 10 }}
            - {name: data, mountPath: /var/lib/dynamo_ray}
            - {name: shared-memory, mountPath: /dev/shm}
          {{- include "dynamo-ray.command" "storage" | nindent 10 }}
          args: [$(HOST), {{ include "dynamo-ray.zones" . }},
                 "--address={{ $name }}-head-0.{{ $name }}-head:6379"]
          env:
            {{- include "dynamo-ray.rayVariables" . | nindent 12 }}
            - {name: RAY_grpc_client_keepalive_time_ms, value: "10000"}
            - {name: RAY_grpc_client_keepalive_timeout_ms, value: "20000"}
            - {name: DYNAMO_RAY_PORT_FOR_SERVICE, value: "7400"}
            - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "dynamo-ray.resources" .Values.storage | nindent 10 }}
          ports: [{name: clients, containerPort: 7400}]
          # The Service leads to the pod while a coordinator listens. The delay outlasts the health
          # pod's last verdict, so the budget cannot count both on the strength of the pod before.
          # The budget does not protect an unready pod, so a coordinator's restart leaves it ready.
          readinessProbe: {tcpSocket: {port: clients}, initialDelaySeconds: 12, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 5}
  volumeClaimTemplates:
    {{- include "dynamo-ray.disk" .Values.storage | nindent 4 }}
