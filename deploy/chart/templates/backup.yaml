{{- include "dynamo-ray.values" . }}
{{- with .Values.backup }}
{{- if .schedule -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Values.name }}-backup
  labels: {{ include "dynamo-ray.labels" (list $ "backup") }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int .activeDeadlineSeconds }}
      template:
        metadata:
          {{- include "dynamo-ray.podMetadata" (list $ "backup") | nindent 10 }}
        spec:
          {{- include "dynamo-ray.pod" (dict "root" $ "account" .serviceAccountName) | nindent 10 }}
            {{- with .claim }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ . | quote }}}}
            {{- end }}
            {{- with .credentialsSecret }}
            - {name: credentials, secret: {secretName: {{ . | quote }}}}
            {{- end }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "dynamo-ray.container" $ | nindent 14 }}
                {{- if .claim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
              {{- with .credentialsSecret }}
                - {name: credentials, mountPath: /credentials, readOnly: true}
              envFrom: [{secretRef: {name: {{ . | quote }}}}]
              {{- end }}
              args: [dynamo-ray, backup, create, {{ .uri | default "/backups" | quote }}, --address, "{{ $.Values.name }}:7400"]
              env: [{{ include "dynamo-ray.token" (list $ "token") }}]
              {{- include "dynamo-ray.resources" (dict "cpu" "100m" "memory" "2Gi") | nindent 14 }}
{{- end }}
{{- end }}
