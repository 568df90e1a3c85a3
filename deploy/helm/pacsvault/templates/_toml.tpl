{{/*
Formats a dictionary as TOML, and omits null values. Helm's toToml is not suitable, because it writes the integers of a
values file as floating-point numbers.
*/}}
{{- define "pacsvault.toml" -}}
  {{- include "pacsvault.tomlTable" (dict "table" . "prefix" "") | trim -}}
{{- end -}}

{{/* Formats the settings of `table`, followed by its subtables, whose names start with `prefix`. */}}
{{- define "pacsvault.tomlTable" -}}
  {{- $subtables := "" -}}
  {{- range $key, $value := .table -}}
    {{- $name := print $.prefix $key -}}
    {{- if kindIs "map" $value -}}
      {{- with include "pacsvault.tomlTable" (dict "table" $value "prefix" (print $name ".")) -}}
        {{- $subtables = printf "%s[%s]\n%s" $subtables $name . -}}
      {{- end -}}
    {{- else if and (kindIs "slice" $value) (kindIs "map" (first $value)) -}}
      {{- range $value -}}
        {{- $body := include "pacsvault.tomlTable" (dict "table" . "prefix" (print $name ".")) -}}
        {{- $subtables = printf "%s[[%s]]\n%s" $subtables $name $body -}}
      {{- end -}}
    {{- else if not (kindIs "invalid" $value) -}}
      {{- printf "%s = %s\n" $key (toRawJson $value) -}}
    {{- end -}}
  {{- end -}}
  {{- $subtables -}}
{{- end -}}
