{{- $name := include "tenfour.name" . }}
{{- $which := list . "upgrade-check" }}
{{- /* The check applies to the running cluster, which may be smaller than the new values say. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-node" $name) }}
{{- $nodes := min .Values.node.count (dig "spec" "replicas" .Values.node.count $running) }}
{{- $running = lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-meta" $name) }}
{{- $replicas := min .Values.meta.replicas (dig "spec" "replicas" .Values.meta.replicas $running) }}
{{- /* Below feature level 4, fewer than four nodes survive no loss, and must still be able to upgrade. */}}
{{- /* With a single replica, every upgrade interrupts the service. */}}
{{- if and (not .Values.skipUpgradeCheck) (gt $replicas 1) }}
# Fails the upgrade unless a node and a metadata replica can be stopped. A StatefulSet restarts its highest pod even while a lower one is down.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-upgrade-check
  labels: {{- include "tenfour.labels" $which | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    # Argo CD cannot tell upgrades from installs, and would run this before the cluster exists.
    argocd.argoproj.io/hook: Skip
spec:
  backoffLimit: 1
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{- include "tenfour.labels" $which | nindent 8 }}
    spec:
      {{- include "tenfour.pod" (append $which .Values.meta) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: upgrade-check
          {{- include "tenfour.container" . | nindent 10 }}
          args: [status, --check-nodes, {{ ternary "1" "0" (ge $nodes 4) | quote }}, --config, /etc/tenfour/cluster.toml]
          env: {{- include "tenfour.environment" . | nindent 12 }}
          volumeMounts:
            - {name: etc, mountPath: /etc/tenfour, readOnly: true}
      volumes:
        {{- include "tenfour.files" (list . "cluster.key") | nindent 8 }}
{{- end }}
