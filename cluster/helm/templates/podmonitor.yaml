{{- with .Values.podMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "tertulia.name" $ }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (include "tertulia.labels" $ | fromYaml) .labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "tertulia.selector" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: https
      scheme: https
      tlsConfig:
        serverName: {{ .serverName | default (include "tertulia.serviceHost" $) | quote }}
        ca:
          secret:
            name: {{ required "set podMonitor.caSecret to a Secret with the CA certificate" .caSecret | quote }}
            key: ca.crt
      {{- if .apiKeySecret }}
      authorization:
        credentials: { name: {{ quote .apiKeySecret }}, key: api-key }
      {{- else if ne (dig "http" "metrics_access" "" $.Values.settings) "all" }}
      {{- fail "set podMonitor.apiKeySecret, or set settings.http.metrics_access to all" }}
      {{- end }}
      relabelings:
        # The dashboard and the alerting rules expect this job name.
        - { action: replace, targetLabel: job, replacement: tertulia }
        # Unlike its address, a pod's name survives a restart.
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- end }}
