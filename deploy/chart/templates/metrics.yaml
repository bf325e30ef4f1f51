{{- if .Values.metrics.enabled }}
{{- $labels := include "store.labels" (list . "metrics") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-metrics
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports: [{name: metrics, port: 20006}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-metrics
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "store.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: metrics
          {{- include "store.container" . | nindent 10 }}
          args: [dynamo-ray, metrics, --address, "{{ .Release.Name }}:7400", --listen, "0.0.0.0:20006"]
          env:
            - {{ include "store.token" (list . "read-only-token") }}
            - {name: DYNAMO_RAY_WATCH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "store.metricsSecret" . | quote }}, key: token}}}
          {{- include "store.resources" (dict "cpu" "100m" "memory" "512Mi") | nindent 10 }}
          ports: [{name: metrics, containerPort: 20006}]
          readinessProbe: {tcpSocket: {port: metrics}}
{{- end }}
