{{- $name := include "tenfour.name" . }}
{{- $size := .Values.node.volume.size }}
{{- $unit := dict "Gi" 1 "Ti" 1024 "Pi" 1048576 }}
{{- $mib := div (mul (trimSuffix (substr (int (sub (len $size) 2)) (len $size) $size) $size | int64) (get $unit (substr (int (sub (len $size) 2)) (len $size) $size)) 1024 9) 10 }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" (list . "cluster") | nindent 4 }}
data:
  # The cluster's id comes from the environment: it is kept with the keys.
  cluster.toml: |
    [cluster]
    {{- include "tenfour.options" (list (dict "key_file" "/etc/tenfour/cluster.key") .Values.cluster.options) }}

    [meta]
    {{- $meta := dict "folder" "/var/lib/tenfour/meta" "credentials_file" "/etc/tenfour/credentials" "replace_lost" .Values.meta.replaceLost }}
    {{- include "tenfour.options" (list $meta .Values.meta.options) }}

    [node]
    {{- $node := dict }}
    {{- if .Values.node.directReads }}
    {{- $_ := set $node "client_listen" (list ":9203") }}
    {{- end }}
    {{- include "tenfour.options" (list $node .Values.node.options) }}

    [gateway]
    {{- $gateway := dict "listen" "[::]:9000" "master_key_file" "/etc/tenfour/master.key" }}
    {{- $_ := set $gateway "domain" (.Values.gateway.domain | default (printf "%s.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain)) }}
    {{- if and (include "tenfour.acceptsAnyRegion" .) (not (hasKey .Values.gateway.options "region")) }}
    {{- $_ := set $gateway "any_region" true }}
    {{- end }}
    {{- if .Values.gateway.tls.secret }}
    {{- $_ := set $gateway "tls" (dict "certificate" "/run/tls/tls.crt" "key" "/run/tls/tls.key") }}
    {{- end }}
    {{- $options := deepCopy .Values.gateway.options }}
    {{- range $index, $given := .Values.gateway.identityProviders }}
    {{- $provider := dict "url" .url }}
    {{- if and .thisCluster (or .caSecret .tokenSecret) }}
    {{- fail (printf "gateway.identityProviders: %s has thisCluster, which excludes caSecret and tokenSecret" .url) }}
    {{- end }}
    {{- if or .thisCluster .caSecret }}
    {{- $_ := set $provider "ca_file" (printf "/run/identity-%d/ca.crt" $index) }}
    {{- end }}
    {{- if or .thisCluster .tokenSecret }}
    {{- $_ := set $provider "token_file" (printf "/run/identity-%d/token" $index) }}
    {{- end }}
    {{- if or .thisCluster .jwksUrl }}
    {{- $_ := set $provider "jwks_url" (.jwksUrl | default "https://kubernetes.default.svc/openid/v1/jwks") }}
    {{- end }}
    {{- $_ := set $options "identity_providers" (append ($options.identity_providers | default list) $provider) }}
    {{- end }}
    {{- include "tenfour.options" (list $gateway $options) }}
    {{- range $number := untilStep 1 (add1 .Values.meta.replicas | int) 1 }}

    [[host]]
    name = "{{ $name }}-meta-{{ $number }}"
    id = {{ add 900 $number }}
    address = "{{ $name }}-meta-{{ $number }}.{{ include "tenfour.domain" (list $ "meta") }}"
    meta = { id = {{ $number }}, bootstrap = {{ eq $number 1 }} }
    {{- end }}

    [[host]]
    name = "{{ $name }}-gateway-{1...{{ .Values.gateway.replicas }}}"
    id = 910
    gateway = true
    {{- range $number := untilStep 1 (add1 .Values.node.count | int) 1 }}

    [[host]]
    name = "{{ $name }}-node-{{ $number }}"
    id = {{ $number }}
    address = "{{ $name }}-node-{{ $number }}.{{ include "tenfour.domain" (list $ "node") }}"
    {{- range $disk := untilStep 1 (add1 $.Values.node.disks | int) 1 }}
    [[host.node.target]]
    id = {{ add (mul 1000 $number) $disk }}
    folder = "/mnt/disk-{{ $disk }}/tenfour"
    capacity = "{{ $mib }}MiB"
    replace_lost = {{ $.Values.node.replaceLost }}
    {{- end }}
    {{- end }}
