{{- include "dynamo-ray.values" . -}}
# The next upgrade or install takes the values that it leaves out from here. The storage pods'
# StatefulSet has a copy.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Values.name }}-values
  labels: {{ include "dynamo-ray.labels" (list . "values") }}
  annotations:
    helm.sh/resource-policy: keep
    dynamo-ray/chart: {{ .Values.all | quote }}
data: {alias: {{ .Chart.Name | quote }}}
