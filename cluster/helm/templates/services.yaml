# Sends clients to the ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tertulia.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tertulia.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  # Preserves the client's address, on which the per-address limits and the audit log depend.
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- include "tertulia.selector" . | nindent 4 }}
  ports:
    - { name: https, port: 7420, targetPort: https }
---
# Gives each pod a DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tertulia.name" . }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tertulia.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A pod becomes ready only after it has found its peers.
  publishNotReadyAddresses: true
  selector:
    {{- include "tertulia.selector" . | nindent 4 }}
  ports:
    - { name: https, port: 7420 }
    - { name: rpc, port: 7421 }
    - { name: gossip, port: 7421, protocol: UDP }
