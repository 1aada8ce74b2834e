{{- $name := printf "%s-meta" (include "tenfour.name" .) }}
{{- $which := list . "meta" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  clusterIP: None
  # Replicas find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "tenfour.selector" $which | nindent 4 }}
  ports:
    - {name: meta, port: 9101}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.meta.replicas }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.pauseSeconds }}
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tenfour.labels" $which | nindent 8 }}
      annotations:
        tenfour/options: {{ toJson (list .Values.cluster.options .Values.meta.options .Values.meta.replaceLost) | sha256sum | trunc 16 | quote }}
    spec:
      {{- include "tenfour.pod" (append $which .Values.meta) | nindent 6 }}
      {{- include "tenfour.spread" $which | nindent 6 }}
      containers:
        - name: meta
          {{- include "tenfour.container" . | nindent 10 }}
          args: [meta]
          env:
            {{- include "tenfour.environment" . | nindent 12 }}
            # Not in the ConfigMap, which pods of the previous version also read during an upgrade.
            - {name: TENFOUR__META__READY_LISTEN, value: "[::]:9102"}
            {{- include "tenfour.host" "META" | nindent 12 }}
          ports:
            - {name: meta, containerPort: 9101}
            - {name: ready, containerPort: 9102}
          # Ready when it has caught up with the leader of each group.
          readinessProbe:
            httpGet: {path: /-/ready, port: ready, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.meta.resources }}
          volumeMounts:
            - {name: etc, mountPath: /etc/tenfour, readOnly: true}
            - {name: data, mountPath: /var/lib/tenfour}
      volumes:
        {{- include "tenfour.files" (list . "cluster.key" "credentials") | nindent 8 }}
  volumeClaimTemplates:
    {{- include "tenfour.claim" (list "data" .Values.meta.volume) | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  # A majority stays.
  maxUnavailable: {{ div (sub .Values.meta.replicas 1) 2 }}
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
