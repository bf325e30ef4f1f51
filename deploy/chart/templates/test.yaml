apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels: {{ include "store.labels" (list . "test") }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- include "store.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: check
      {{- include "store.container" . | nindent 6 }}
      {{- include "store.command" "check" | nindent 6 }}
      args: ["{{ .Release.Name }}:7400", {{ .Values.replicas | quote }}]
      env: [{{ include "store.token" (list . "token") }}]
      {{- include "store.resources" (dict "cpu" "100m" "memory" "256Mi") | nindent 6 }}
