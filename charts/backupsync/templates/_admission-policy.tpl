{{/* "true" if the release includes the admission policy.

     Helm cannot ask whether its user may create a policy, and even a `lookup` of one fails without permission. So
     `auto` adds the policy only to a new release that also creates ClusterRoles. An upgrade keeps what the release
     had, which an annotation of its Deployment records. */}}
{{- define "backupsync.hasAdmissionPolicy" -}}
{{- $enabled := toString (.Values.admissionPolicy).enabled -}}
{{- $served := .Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy" -}}
{{- if .Values.openshift -}}
  {{- /* Pods get no default fsGroup there, so there is nothing to warn about. */ -}}
{{- else if eq $enabled "true" -}}
true
{{- else if and (ne $enabled "false") $served -}}
  {{- $installed := lookup "apps/v1" "Deployment" .Release.Namespace (include "backupsync.fullname" .) -}}
  {{- if and .Release.IsUpgrade $installed -}}
    {{- if dig "metadata" "annotations" "backupsync.dev/admission-policy" "" $installed -}}
true
    {{- end -}}
  {{- else if and .Values.rbac.create (or .Values.rbac.aggregate (not .Values.watch.namespaces)) -}}
true
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Policies have no namespace, and releases in different namespaces may have the same name. */}}
{{- define "backupsync.admissionPolicyName" -}}
{{- printf "%s.%s" (include "backupsync.fullname" .) .Release.Namespace -}}
{{- end -}}

{{/* CEL for the claims of a pod that have a mount `m` of a volume `v` with a condition: (list POD-SPEC CONDITION). */}}
{{- define "backupsync.celClaims" -}}
{{- $pod := index . 0 -}}
{{ $pod }}.?volumes.orValue([]).filter(v, has(v.persistentVolumeClaim) &&
  ({{ $pod }}.?containers.orValue([]) + {{ $pod }}.?initContainers.orValue([])).exists(c,
    has(c.volumeMounts) && c.volumeMounts != null && c.volumeMounts.exists(m, m.name == v.name &&
      {{ index . 1 }})))
  .map(v, string(v.persistentVolumeClaim.claimName))
{{- end -}}

{{/* CEL for the claims to which the pods of a role apply the default fsGroup: (list $ ROLE). */}}
{{- define "backupsync.celChangedClaims" -}}
{{- $values := (index . 0).Values -}}
{{- $role := index . 1 -}}
{{- $pod := printf "variables.%sPod" $role -}}
{{- $key := "backupsync.dev/volume-permissions" -}}
{{- $default := "" -}}
{{- range list $role "jobs" -}}
  {{- $default = $default | default (get (default dict ((get $values . | default dict).podDefaults).annotations) $key) -}}
{{- end -}}
{{- $writable := "!m.?readOnly.orValue(false) && !v.persistentVolumeClaim.?readOnly.orValue(false)" -}}
({{ $pod }}.?securityContext.?fsGroup.hasValue() ||
  variables.spec.?{{ $role }}.?template.?metadata.?annotations[?'{{ $key }}'].or(
  dyn(object).metadata.?annotations[?'{{ $key }}']).orValue({{ toJson $default }}) == 'Keep' ? [] :
  {{- include "backupsync.celClaims" (list $pod $writable) | nindent 2 }})
{{- end -}}
