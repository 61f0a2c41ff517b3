{{/* A value in TOML, with escapes that hide the placeholders from start.sh. */}}
{{- define "lakebed.literal" -}}
{{ toRawJson . | replace "NODE_ID" `\u004eODE_ID` | replace "POD" `\u0050OD` | replace "NAMESPACE" `\u004eAMESPACE` }}
{{- end }}

{{/* A role's configuration file, from (list ROOT ROLE). start.sh substitutes NODE_ID, POD and NAMESPACE. */}}
{{- define "lakebed.config" -}}
{{- $root := first . }}
{{- $role := last . }}
{{- $values := get $root.Values $role }}
{{- $facts := get (include "lakebed.roles" $root | fromYaml) $role }}
{{- $port := dig "port" "number" $facts.admin $facts }}
{{- $store := include "lakebed.literal" $root.Values.store.url }}
{{- /* The role's `config` may override the keys that depend on this. */}}
{{- $extra := $values.config | default "" | replace "NODE_ID" "1" | fromToml }}
{{- $controllers := `["controller-0:7000", "controller-1:7000", "controller-2:7000"]` -}}
[node]
{{- if eq $role "controller" }}
advertise = "POD.NAMESPACE.svc:{{ $port }}"
{{- else }}
controllers = {{ $controllers }}
advertise = "POD.{{ $role }}.NAMESPACE.svc:{{ $port }}"
{{- end }}
credentials = "/etc/lakebed-credentials"
tls = "require"
log_format = "json"

[{{ $role }}]
admin_listen = "0.0.0.0:{{ $facts.admin }}"
{{- if $facts.port }}
listen = "0.0.0.0:{{ $port }}"
{{- end }}
{{- if $values.volume }}
node_id = NODE_ID
{{- end }}
{{- if ne $role "gateway" }}
data_dir = "/var/lib/lakebed/{{ $role }}"
{{- end }}
{{- if eq $role "controller" }}
peers = {{ $controllers }}
{{- range $key, $value := dict "default_shards" 2 "default_safekeepers" 3 }}
{{- if not (hasKey $extra $key) }}
{{ $key }} = {{ $value }}
{{- end }}
{{- end }}
{{- else if eq $role "safekeeper" }}
backup.store = {{ $store }}
{{- else if eq $role "pageserver" }}
store = {{ $store }}
{{- else if eq $role "agent" }}
max_computes = {{ int $values.maxComputes }}
local_cache_bytes = {{ toRawJson $values.localCache }}
{{- range list "first_user_id" "user_ids" }}
{{- if not (dig "isolation" . false $extra) }}
isolation.{{ . }} = 30000
{{- end }}
{{- end }}
{{- else if eq $role "gateway" }}
public_address = {{ $values.publicAddress | default "postgres.NAMESPACE.svc:5432" | toRawJson }}
{{- with $values.domain }}
domain = {{ include "lakebed.literal" . }}
tls_certificate = "/etc/lakebed-tls/tls.crt"
tls_key = "/etc/lakebed-tls/tls.key"
{{- end }}
{{- else }}
max_jobs = {{ int $values.maxJobs }}
job_memory_bytes = {{ toRawJson $values.jobMemory }}
secrets_dir = "/etc/lakebed-catalogs"
allowed_locations = {{ include "lakebed.literal" $values.allowedLocations }}
{{- end }}
{{ $values.config | default "" }}
{{- end }}
