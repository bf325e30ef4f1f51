{{- include "dynamo-ray.values" . -}}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- $metadata := include "dynamo-ray.podMetadata" (list . "test") | fromYaml -}}
apiVersion: v1
kind: Pod
metadata: {{ merge (dict "name" (print .Values.name "-test") "annotations" $hook) $metadata | toJson }}
spec:
  {{- include "dynamo-ray.pod" (dict "root" .) | nindent 2 }}
  activeDeadlineSeconds: 600
  restartPolicy: Never
  containers:
    - name: check
      {{- include "dynamo-ray.container" . | nindent 6 }}
      {{- include "dynamo-ray.command" "check" | nindent 6 }}
      args: ["{{ .Values.name }}:7400", {{ .Values.replicas | quote }}]
      env: [{{ include "dynamo-ray.token" (list . "token") }}]
      {{- include "dynamo-ray.resources" (dict "cpu" "100m" "memory" "256Mi") | nindent 6 }}
