{{- include "dynamo-ray.values" . }}
{{- $name := .Values.name }}
{{- $labels := include "dynamo-ray.labels" (list . "health") -}}
# A storage pod is ready as soon as it serves, so its readiness cannot say whether the next one may
# go. This pod says that: it is ready only while the store is healthy and up to date. The disruption
# budget counts it, and `helm --wait` waits for it.
{{ include "dynamo-ray.role" (list . dict "health") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name | quote }}], verbs: [get]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name | quote }}}
spec:
  # All but one of the storage pods and the health pod.
  minAvailable: {{ int .Values.replicas }}
  # Otherwise a drain that has evicted a storage pod would wait for ever for the health pod.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: dynamo-ray, app.kubernetes.io/instance: {{ $name | quote }}}
    matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [storage, health]}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-health
  labels: {{ $labels }}
spec:
  # The budget would count a second pod too.
  strategy: {type: Recreate}
  progressDeadlineSeconds: 86400
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      {{- include "dynamo-ray.podMetadata" (list . "health") | nindent 6 }}
    spec:
      # It has no nodeSelector of its own, because a drain goes on only once it runs on another host.
      {{- include "dynamo-ray.pod" (dict "root" . "account" (include "dynamo-ray.account" (list . "health")) "usesApi" true "place" (pick .Values.head "tolerations")) | nindent 6 }}
      containers:
        - name: health
          {{- include "dynamo-ray.container" . | nindent 10 }}
          {{- include "dynamo-ray.command" "health" | nindent 10 }}
          args: [{{ $name | quote }}, "{{ $name }}:7400", {{ include "dynamo-ray.digest" . | quote }}]
          env: [{{ include "dynamo-ray.token" (list . "read-only-token") }}]
          {{- include "dynamo-ray.resources" (dict "cpu" "50m" "memory" "256Mi") | nindent 10 }}
          # A check that hangs leaves the file old.
          readinessProbe:
            exec: {command: [sh, -c, 'test -n "$(find /tmp/ready -newermt "-10 seconds")"']}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1
