{{- $name := printf "%s-gateway" (include "tenfour.name" .) }}
{{- $which := list . "gateway" }}
{{- $tls := .Values.gateway.tls.secret }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tenfour.name" . }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
  {{- with .Values.gateway.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector: {{- include "tenfour.selector" $which | nindent 4 }}
  ports:
    - {name: s3, port: {{ .Values.gateway.service.port }}, targetPort: s3}
---
apiVersion: apps/v1
# Not a Deployment: a gateway that comes back under its name finishes what it had begun.
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  serviceName: {{ include "tenfour.name" . }}
  replicas: {{ .Values.gateway.replicas }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tenfour.labels" $which | nindent 8 }}
      annotations:
        tenfour/options: {{ toJson (list .Values.cluster.options (omit .Values.gateway "replicas" "service")) | sha256sum | trunc 16 | quote }}
        {{- range $key, $value := .Values.gateway.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
        {{- if and .Values.metrics.enabled (not .Values.metrics.podMonitor) }}
        prometheus.io/scrape: "true"
        prometheus.io/port: "9014"
        {{- end }}
    spec:
      {{- include "tenfour.pod" (append $which .Values.gateway) | nindent 6 }}
      {{- include "tenfour.spread" $which | nindent 6 }}
      containers:
        - name: gateway
          {{- include "tenfour.container" . | nindent 10 }}
          args: [gateway]
          env:
            {{- include "tenfour.environment" . | nindent 12 }}
            {{- include "tenfour.counters" . | nindent 12 }}
          ports:
            - {name: s3, containerPort: 9000}
          readinessProbe:
            httpGet: {path: /-/ready, port: s3, scheme: {{ ternary "HTTPS" "HTTP" (not (empty $tls)) }}}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /-/health, port: s3, scheme: {{ ternary "HTTPS" "HTTP" (not (empty $tls)) }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            - {name: etc, mountPath: /etc/tenfour, readOnly: true}
            - {name: run, mountPath: /run/tenfour}
            {{- if $tls }}
            - {name: tls, mountPath: /run/tls, readOnly: true}
            {{- end }}
            {{- range $index, $provider := .Values.gateway.identityProviders }}
            {{- if or .thisCluster .caSecret .tokenSecret }}
            - {name: identity-{{ $index }}, mountPath: /run/identity-{{ $index }}, readOnly: true}
            {{- end }}
            {{- end }}
        {{- if .Values.metrics.enabled }}
        - name: exporter
          {{- include "tenfour.container" . | nindent 10 }}
          args: [exporter, --config, /etc/tenfour/cluster.toml, --listen, "[::]:9014"]
          env:
            {{- include "tenfour.environment" . | nindent 12 }}
            {{- include "tenfour.counters" . | nindent 12 }}
          ports:
            - {name: metrics, containerPort: 9014}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            - {name: etc, mountPath: /etc/tenfour, readOnly: true}
            - {name: run, mountPath: /run/tenfour}
        {{- end }}
      volumes:
        {{- include "tenfour.files" (list . "cluster.key" "master.key") | nindent 8 }}
        - name: run
          emptyDir: {}
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ $tls }}, defaultMode: 0440}
        {{- end }}
        {{- range $index, $provider := .Values.gateway.identityProviders }}
        {{- if or .thisCluster .caSecret .tokenSecret }}
        - name: identity-{{ $index }}
          projected:
            defaultMode: 0440
            sources:
              {{- if .thisCluster }}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              # By default every service account may read the issuer's keys.
              - serviceAccountToken: {path: token, expirationSeconds: 3600}
              {{- end }}
              {{- with .caSecret }}
              - secret: {name: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
              {{- end }}
              {{- with .tokenSecret }}
              - secret: {name: {{ quote . }}, items: [{key: token, path: token}]}
              {{- end }}
        {{- end }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
{{- if and .Values.metrics.enabled .Values.metrics.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "tenfour.name" . }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
  podMetricsEndpoints:
    - {port: metrics}
{{- end }}
