{{- include "store.check" . }}
{{- $name := .Release.Name }}
{{- $hooks := "pre-install,pre-upgrade,pre-rollback" }}
{{- $values := dict "replicas" .Values.replicas "n" .Values.n "r" .Values.r "w" .Values.w "durability" .Values.durability "node_memory" .Values.storage.nodeMemory "encrypt" (ternary "secret" "off" .Values.encryption) "redis_port" (.Values.redisPort | default "off" | toString) "digest" (include "store.digest" .) "disks" (include "store.disks" .) }}
# This hook runs before Helm changes any pod. It refuses what cannot work, makes the random tokens,
# and waits until the pods that are to be deleted hold no data.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-prepare
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-prepare
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name | quote }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-prepare
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-prepare}
subjects: [{kind: ServiceAccount, name: {{ $name }}-prepare, namespace: {{ .Release.Namespace | quote }}}]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-prepare
  labels: {{ include "store.labels" (list . "prepare") }}
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{ include "store.labels" (list . "prepare") }}
    spec:
      {{- include "store.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-prepare
      restartPolicy: Never
      nodeSelector: {{ toJson .Values.head.nodeSelector }}
      tolerations: {{ toJson .Values.head.tolerations }}
      containers:
        - name: prepare
          {{- include "store.container" . | nindent 10 }}
          {{- include "store.command" "prepare" | nindent 10 }}
          args:
            - {{ $name | quote }}
            - {{ toJson $values | quote }}
            {{- if not .Values.rayTokenSecret }}
            - {{ include "store.rayTokenSecret" . }}
            {{- end }}
            {{- if and .Values.metrics.enabled (not .Values.metrics.tokenSecret) }}
            - {{ include "store.metricsSecret" . }}
            {{- end }}
          env:
            - {name: RAY_AUTH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "store.rayTokenSecret" . | quote }}, key: token, optional: true}}}
          {{- include "store.resources" (dict "cpu" "100m" "memory" "256Mi") | nindent 10 }}
