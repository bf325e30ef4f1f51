{{- with .Values.backup }}
{{- if .schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup
  labels: {{ include "store.labels" (list $ "backup") }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {{ include "store.labels" (list $ "backup") }}
        spec:
          {{- include "store.pod" $ | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "store.container" $ | nindent 14 }}
              args: [dynamo-ray, backup, create, {{ .uri | default "/backups" | quote }}, --address, "{{ $.Release.Name }}:7400"]
              env: [{{ include "store.token" (list $ "token") }}]
              {{- with .credentialsSecret }}
              envFrom: [{secretRef: {name: {{ . | quote }}}}]
              {{- end }}
              {{- include "store.resources" (dict "cpu" "100m" "memory" "2Gi") | nindent 14 }}
          {{- with .claim }}
              volumeMounts: [{name: backups, mountPath: /backups}]
          volumes: [{name: backups, persistentVolumeClaim: {claimName: {{ . | quote }}}}]
          {{- end }}
{{- end }}
{{- end }}
