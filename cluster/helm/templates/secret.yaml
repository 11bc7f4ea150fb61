{{- if not .Values.existingSecret }}
{{- $name := include "tertulia.secretName" . }}
{{- $secret := dig "data" "secret" "" (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- $claim := printf "data-%s-0" (include "tertulia.name" .) }}
{{- if and (not $secret) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) }}
{{- fail (printf "the volume %s exists, but the Secret %s does not, and a new secret cannot decrypt the data; set existingSecret, or delete the volume claims to start over" $claim $name) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tertulia.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and cannot be decrypted without the secret.
    helm.sh/resource-policy: keep
# Without access to Kubernetes, every rendering generates another secret. Applying it must fail.
immutable: true
data:
  secret: {{ $secret | default (randBytes 32 | b64enc) | quote }}
{{- end }}
