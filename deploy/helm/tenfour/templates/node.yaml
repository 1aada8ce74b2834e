{{- $name := printf "%s-node" (include "tenfour.name" .) }}
{{- $which := list . "node" }}
{{- $losses := include "tenfour.losses" .Values.node.count | int }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tenfour.selector" $which | nindent 4 }}
  ports:
    - {name: shards, port: 9201}
    {{- if .Values.node.directReads }}
    - {name: clients, port: 9203}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.node.count }}
  ordinals: {start: 1}
  # They start together, and are upgraded one by one.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.pauseSeconds }}
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tenfour.labels" $which | nindent 8 }}
      annotations:
        tenfour/options: {{ toJson (list .Values.cluster.options .Values.node.options .Values.node.volume.size .Values.node.replaceLost) | sha256sum | trunc 16 | quote }}
        {{- range $key, $value := .Values.node.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      {{- include "tenfour.pod" (append $which .Values.node) | nindent 6 }}
      {{- include "tenfour.spread" $which | nindent 6 }}
      containers:
        - name: node
          {{- include "tenfour.container" . | nindent 10 }}
          args: [node]
          env:
            {{- include "tenfour.environment" . | nindent 12 }}
            # Not in the ConfigMap, which pods of the previous version also read during an upgrade.
            - {name: TENFOUR__NODE__READY_LISTEN, value: "[::]:9202"}
            {{- include "tenfour.host" "NODE" | nindent 12 }}
            {{- if .Values.node.zones }}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: TENFOUR__NODE__RACK
              value: '"$(ZONE)"'
            {{- end }}
          ports:
            - {name: shards, containerPort: 9201}
            - {name: ready, containerPort: 9202}
            {{- if .Values.node.directReads }}
            - {name: clients, containerPort: 9203}
            {{- end }}
          # Ready when it serves its disks and has fetched the shards that it missed. That may take hours, so there is no liveness probe.
          readinessProbe:
            httpGet: {path: /-/ready, port: ready, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - {name: etc, mountPath: /etc/tenfour, readOnly: true}
            {{- range $disk := untilStep 1 (add1 .Values.node.disks | int) 1 }}
            - {name: disk-{{ $disk }}, mountPath: /mnt/disk-{{ $disk }}}
            {{- end }}
      volumes:
        {{- include "tenfour.files" (list . "cluster.key") | nindent 8 }}
  volumeClaimTemplates:
    {{- range $disk := untilStep 1 (add1 .Values.node.disks | int) 1 }}
    {{- include "tenfour.claim" (list (printf "disk-%d" $disk) $.Values.node.volume) | nindent 4 }}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
spec:
  # {{ $losses }} may be lost. Half of them for maintenance, so that others may fail meanwhile.
  maxUnavailable: {{ div (add1 $losses) 2 }}
  selector:
    matchLabels: {{- include "tenfour.selector" $which | nindent 6 }}
