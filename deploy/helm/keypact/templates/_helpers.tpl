{{/* The label that selects the release's pods. */}}
{{- define "keypact.selector" -}}
{app.kubernetes.io/name: {{ .Release.Name | quote }}}
{{- end }}

{{/* What follows a pod's name in its host name. */}}
{{- define "keypact.domain" -}}
{{ .Release.Name }}-peers{{ with .Values.clusterDomain }}.{{ $.Release.Namespace }}.svc.{{ . }}{{ end }}
{{- end }}

{{/* The nodes to join: at most three, so that growing the cluster further restarts no pod. */}}
{{- define "keypact.seeds" -}}
{{- range until (int (min .Values.size 3)) }}{{ if . }},{{ end }}{{ $.Release.Name }}-{{ . }}.{{ include "keypact.domain" $ }}:7001{{ end }}
{{- end }}

{{- define "keypact.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{/* What all pods of the release have in common. */}}
{{- define "keypact.podSettings" -}}
# Service links would add KEYPACT_ variables that are no settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "keypact.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ .Values.tls.secretName | default (printf "%s-tls" .Release.Name) | quote }}
    # Mode 0440: readable by `fsGroup`.
    defaultMode: 288
{{- end }}

{{/* The start of a shell command that runs `keypact` in a pod as the built-in user, which no ACL change can lock out. */}}
{{- define "keypact.asOperator" -}}
KEYPACT_USER=keypact-operator KEYPACT_PASSWORD=$(keypact operator-password --dir=/data/node) exec keypact
{{- end }}

{{/* A value as text. Helm would print a large integer with an exponent. */}}
{{- define "keypact.text" -}}
{{ if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* The bytes in a size of Keypact or a quantity of Kubernetes; 0 for an unknown unit. */}}
{{- define "keypact.bytes" -}}
{{- $text := include "keypact.text" . | lower }}
{{- $unit := regexFind "[a-z]*$" $text }}
{{- $powers := dict "" 0 "k" 1 "m" 2 "g" 3 "t" 4 }}
{{- if hasKey $powers (trunc 1 $unit) }}
{{- $bytes := trimSuffix $unit $text | float64 }}
{{- range until (get $powers (trunc 1 $unit)) }}{{ $bytes = mulf $bytes (ternary 1024 1000 (gt (len $unit) 1)) }}{{ end }}
{{- int64 $bytes }}
{{- else }}0{{ end }}
{{- end }}

{{/* Refuses values that would install a cluster which fails later. */}}
{{- define "keypact.check" -}}
{{- $limit := dig "limits" "memory" 0 (.Values.resources | default dict) | include "keypact.bytes" | int64 }}
{{- $needed := add (div (mul (include "keypact.bytes" .Values.maxmemory) 3) 2) (mul 268435456 (.Values.cores | default 1)) }}
{{- if and $limit (lt $limit $needed) }}
{{- fail (printf "resources.limits.memory must be at least %dMi: 1.5 times maxmemory, plus 256 MiB for each core" (div (add $needed 1048575) 1048576)) }}
{{- end }}
{{- if .Values.settings.cores }}{{ fail "set cores instead of settings.cores" }}{{ end }}
{{- if gt (mul .Values.size (.Values.cores | default 1)) 128 }}{{ fail "size times cores must be at most 128" }}{{ end }}
{{- if and .Values.zones.names (not .Values.zones.enabled) }}{{ fail "zones.names needs zones.enabled" }}{{ end }}
{{- if and (.Values.regions).enabled .Values.settings.region }}{{ fail "settings.region conflicts with regions.enabled" }}{{ end }}
{{- if .Values.settings.edge }}{{ fail "settings.edge would leave the cluster without a voter; run edge nodes outside the chart" }}{{ end }}
{{- if and .Values.tls.clientAuth (not .Values.tls.enabled) }}{{ fail "tls.clientAuth needs tls.enabled" }}{{ end }}
{{- if and .Values.sentinel.passwordKey (not .Values.sentinel.enabled) }}{{ fail "sentinel.passwordKey needs sentinel.enabled" }}{{ end }}
{{- if and (.Values.standby).enabled (not (.Values.standby).target) }}{{ fail "standby.enabled needs standby.target" }}{{ end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" .Release.Name) }}
{{- fail "the release's name must start with a letter, and have at most 52 letters, digits and hyphens" }}
{{- end }}
{{- end }}
