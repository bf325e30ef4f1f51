{{- include "dynamo-ray.values" . }}
{{- if .Values.metrics.enabled }}
{{- $labels := include "dynamo-ray.labels" (list . "metrics") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Values.name }}-metrics
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports: [{name: metrics, port: 20006}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Values.name }}-metrics
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      {{- include "dynamo-ray.podMetadata" (list . "metrics") | nindent 6 }}
    spec:
      {{- include "dynamo-ray.pod" (dict "root" .) | nindent 6 }}
      containers:
        - name: metrics
          {{- include "dynamo-ray.container" . | nindent 10 }}
          args: [dynamo-ray, metrics, --address, "{{ .Values.name }}:7400", --listen, ":20006"]
          env:
            - {{ include "dynamo-ray.token" (list . "read-only-token") }}
            - {name: DYNAMO_RAY_WATCH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "dynamo-ray.metricsSecret" . | quote }}, key: token}}}
          {{- include "dynamo-ray.resources" (dict "cpu" "100m" "memory" "512Mi") | nindent 10 }}
          ports: [{name: metrics, containerPort: 20006}]
          readinessProbe: {tcpSocket: {port: metrics}}
{{- end }}
