{{- include "tertulia.checkReplicas" . }}
{{- $name := include "tertulia.name" . }}
{{- $selector := include "tertulia.selector" . | fromYaml }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := list $name $service (printf "%s.svc" $service) (include "tertulia.serviceHost" .) (include "tertulia.podDomain" .) }}
{{- $repository := required "set image.repository: no image is published, so build one from docker/Dockerfile" .Values.image.repository }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tertulia.labels" . | nindent 4 }}
  annotations:
    tertulia/initial-members: {{ include "tertulia.initialMembers" . | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # The first pod does not become ready until its peers are running.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels:
        {{- merge (dict) $selector .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- /* A broker reads its zone at startup, so a change must restart the pods. */}}
        {{- merge (dict "tertulia/zones" (join "," .Values.zones)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      # The broker would reject the variables of a Service, such as TERTULIA_PORT, as unknown settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add .Values.settings.shutdown.delay_seconds .Values.settings.shutdown.grace_seconds 5 }}
      securityContext:
        {{- $defaults := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
        {{- mergeOverwrite $defaults .Values.podSecurityContext | toYaml | nindent 8 }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
          {{- if eq .Values.spread.machines "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{ toJson $selector }}
      {{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with $value }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      containers:
        - name: tertulia
          image: {{ printf "%s:%s" $repository (required "set image.tag" .Values.image.tag) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve, "--config=/etc/tertulia/pods/$(POD_NAME).toml"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            {{- with .Values.zoneLabel }}
            # Empty if the pod lacks the label, which the broker treats as unset.
            - name: TERTULIA_CLUSTER__ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['{{ . }}']" }
            {{- end }}
            - name: TERTULIA_DATA_DIR
              value: /data
            - name: TERTULIA_SECRET_FILE
              value: /etc/tertulia/secret/secret
            # Peers use the same host name, with the next port.
            - name: TERTULIA_HTTP__ADVERTISE
              value: $(POD_NAME).{{ include "tertulia.podDomain" . }}:7420
            - name: TERTULIA_HTTP__CA_PERMITTED_NAMES
              value: {{ concat $hosts .Values.tls.extraNames | join "," | quote }}
            {{- include "tertulia.environment" (list "TERTULIA_" .Values.settings) | trim | nindent 12 }}
            {{- if .Values.tls.existingSecret }}
            - name: TERTULIA_HTTP__CERTIFICATE_FILE
              value: /etc/tertulia/tls/tls.crt
            - name: TERTULIA_HTTP__KEY_FILE
              value: /etc/tertulia/tls/tls.key
            {{- end }}
            # For the client commands, when they are run with `kubectl exec`.
            - name: TERTULIA_PROFILE
              value: /tmp/profile.json
          ports:
            - { name: https, containerPort: 7420 }
            - { name: rpc, containerPort: 7421 }
            - { name: gossip, containerPort: 7421, protocol: UDP }
          # /livez succeeds while the broker opens its store or waits for its peers, so neither causes a restart.
          startupProbe:
            httpGet: { path: /livez, port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /livez, port: https, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: pods, mountPath: /etc/tertulia/pods, readOnly: true }
            - { name: secret, mountPath: /etc/tertulia/secret, readOnly: true }
            {{- if .Values.tls.existingSecret }}
            - { name: tls, mountPath: /etc/tertulia/tls, readOnly: true }
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        - name: pods
          configMap: { name: {{ $name }} }
        # Mode 288 is 0440.
        - name: secret
          secret: { secretName: {{ include "tertulia.secretName" . | quote }}, defaultMode: 288 }
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: { secretName: {{ quote . }}, defaultMode: 288 }
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
