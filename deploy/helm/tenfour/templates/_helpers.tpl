{{/* The name of everything: that of the release. */}}
{{- define "tenfour.name" -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{- define "tenfour.secret" -}}
{{- .Values.secret.existing | default (include "tenfour.name" .) -}}
{{- end }}

{{/* Labels of an object, by (list . "component"). */}}
{{- define "tenfour.labels" -}}
{{ include "tenfour.selector" . }}
app.kubernetes.io/version: {{ (index . 0).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (index . 0).Release.Service }}
helm.sh/chart: {{ (index . 0).Chart.Name }}-{{ (index . 0).Chart.Version }}
{{- end }}

{{- define "tenfour.selector" -}}
app.kubernetes.io/name: tenfour
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* The domain of a headless service's pods. */}}
{{- define "tenfour.domain" -}}
{{ include "tenfour.name" (index . 0) }}-{{ index . 1 }}.{{ (index . 0).Release.Namespace }}.svc.{{ (index . 0).Values.clusterDomain }}
{{- end }}

{{/* How many of so many nodes may be lost at once. */}}
{{- define "tenfour.losses" -}}
{{- $nodes := int . -}}
{{- if ge $nodes 14 }}4{{ else if eq $nodes 13 }}3{{ else if ge $nodes 7 }}2{{ else if ge $nodes 2 }}1{{ else }}0{{ end -}}
{{- end }}

{{/* A value as TOML has it in one line. */}}
{{- define "tenfour.toml" -}}
{{- if kindIs "map" . -}}
{ {{- range $at, $name := keys . | sortAlpha }}{{ if $at }},{{ end }} {{ $name }} = {{ include "tenfour.toml" (get $ $name) }}{{ end }} }
{{- else if kindIs "slice" . -}}
[{{ range $at, $item := . }}{{ if $at }}, {{ end }}{{ include "tenfour.toml" $item }}{{ end }}]
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end }}

{{/* Options for the file, each on a line of its own: those that are given count for more than the chart's. */}}
{{- define "tenfour.options" -}}
{{- $all := mergeOverwrite (deepCopy (index . 0)) (index . 1) -}}
{{- range $name := keys $all | sortAlpha }}
    {{ $name }} = {{ include "tenfour.toml" (get $all $name) }}
{{- end }}
{{- end }}

{{/* Not empty if this chart creates the cluster's keys, or has marked them when it did. Clusters from older charts keep requiring their region. */}}
{{- define "tenfour.acceptsAnyRegion" -}}
{{- if not .Values.secret.existing -}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "tenfour.name" .) -}}
{{- if or (not $secret) (dig "metadata" "annotations" "tenfour/any-region" "" $secret) }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* What a pod runs by, and where. */}}
{{- define "tenfour.pod" -}}
{{- $values := index . 2 -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: 60
securityContext:
  runAsNonRoot: true
  runAsUser: 10410
  runAsGroup: 10410
  fsGroup: 10410
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {{ toJson (index . 0).Values.seccompProfile }}
{{- with (index . 0).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
Keeps the pods of a component on different machines and, where machines have zone labels, in different zones. Hosts use anti-affinity, because the
scheduler applies none of a pod's spread constraints to a machine that lacks the label of one of them.
*/}}
{{- define "tenfour.spread" -}}
{{- $selector := dict "matchLabels" (include "tenfour.selector" . | fromYaml) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
affinity:
  podAntiAffinity:
    {{- if eq (index . 0).Values.spread "DoNotSchedule" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {{ toJson $term }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 100, podAffinityTerm: {{ toJson $term }}}
    {{- end }}
topologySpreadConstraints:
  {{- range $key := list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
  - {topologyKey: {{ $key }}, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {{ toJson $selector }}}
  {{- end }}
{{- end }}

{{/* What every container of the cluster has. */}}
{{- define "tenfour.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "tenfour.environment" -}}
- name: CLUSTER_ID
  valueFrom: {secretKeyRef: {name: {{ include "tenfour.secret" . }}, key: cluster-id}}
# In quotation marks, since it may look like a number.
- name: TENFOUR__CLUSTER__ID
  value: '"$(CLUSTER_ID)"'
{{- end }}

{{/* Tells a process of this role (NODE or META) which machine it shares with other pods. */}}
{{- define "tenfour.host" -}}
- name: MACHINE
  valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
- name: TENFOUR__{{ . }}__PHYSICAL_HOST
  value: '"$(MACHINE)"'
{{- end }}

{{/* Where a gateway shows its figures to the exporter beside it. They have the socket's name: that of the pod. */}}
{{- define "tenfour.counters" -}}
- name: POD
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['statefulset.kubernetes.io/pod-name']"}}
- name: TENFOUR__GATEWAY__COUNTERS
  value: /run/tenfour/$(POD).sock
{{- end }}

{{/* /etc/tenfour, with those files of the secret that are named after the chart's values. */}}
{{- define "tenfour.files" -}}
- name: etc
  projected:
    defaultMode: 0440
    sources:
      - configMap: {name: {{ include "tenfour.name" (index . 0) }}}
      - secret:
          name: {{ include "tenfour.secret" (index . 0) }}
          items:
            {{- range rest . }}
            - {key: {{ . }}, path: {{ . }}}
            {{- end }}
{{- end }}

{{- define "tenfour.claim" -}}
- metadata: {name: {{ index . 0 }}}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with (index . 1).storageClass }}
    storageClassName: {{ . }}
    {{- end }}
    resources: {requests: {storage: {{ (index . 1).size }}}}
{{- end }}
