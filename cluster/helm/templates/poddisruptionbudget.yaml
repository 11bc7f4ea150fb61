apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "tertulia.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tertulia.labels" . | nindent 4 }}
spec:
  # A queue has three replicas by default, however many members there are.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "tertulia.selector" . | nindent 6 }}
