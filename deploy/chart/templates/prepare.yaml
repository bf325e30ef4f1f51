{{- include "dynamo-ray.values" . }}
{{- include "dynamo-ray.check" . }}
{{- $name := .Values.name }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $values := dict "replicas" .Values.replicas "n" .Values.n "r" .Values.r "w" .Values.w "durability" .Values.durability "node_memory" .Values.storage.nodeMemory "encrypt" (ternary "secret" "off" .Values.encryption) "redis_port" (.Values.redisPort | default "off" | toString) "digest" (include "dynamo-ray.digest" .) "disks" (include "dynamo-ray.disks" .) "memory" .Values.storage.memory "release" .Release.Name -}}
# This hook runs before Helm changes any pod. It refuses what cannot work, makes the random tokens,
# and waits until the pods that are to be deleted hold no data.
{{ include "dynamo-ray.role" (list . (merge (dict "helm.sh/hook-weight" "-1") $hook) "prepare") }}
rules:
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-values, {{ .Release.Name }}-values, {{ .Release.Name }}-state], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name | quote }}], verbs: [get]}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-prepare
  labels: {{ include "dynamo-ray.labels" (list . "prepare") }}
  annotations: {{ merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook | toJson }}
spec:
  backoffLimit: 0
  # A shrink that takes longer goes on without this Job.
  activeDeadlineSeconds: 86400
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      {{- include "dynamo-ray.podMetadata" (list . "prepare") | nindent 6 }}
    spec:
      {{- include "dynamo-ray.pod" (dict "root" . "account" (include "dynamo-ray.account" (list . "prepare")) "usesApi" true "place" .Values.head) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: prepare
          {{- include "dynamo-ray.container" . | nindent 10 }}
          {{- include "dynamo-ray.command" "prepare" | nindent 10 }}
          args:
            - {{ $name | quote }}
            - {{ toJson $values | quote }}
            {{- if not .Values.rayTokenSecret }}
            - {{ include "dynamo-ray.rayTokenSecret" . }}
            {{- end }}
            {{- if and .Values.metrics.enabled (not .Values.metrics.tokenSecret) }}
            - {{ include "dynamo-ray.metricsSecret" . }}
            {{- end }}
          env:
            - {name: DEFAULTED, value: {{ .Values.defaulted | quote }}}
            - {name: RAY_AUTH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "dynamo-ray.rayTokenSecret" . | quote }}, key: token, optional: true}}}
          {{- include "dynamo-ray.resources" (dict "cpu" "100m" "memory" "256Mi") | nindent 10 }}
