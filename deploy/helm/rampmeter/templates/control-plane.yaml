{{- if .Values.controlPlane.enabled }}
{{- $name := include "rampmeter.controlPlane" . }}
{{- $values := .Values.controlPlane }}
{{- $storeSecret := $values.storeSecret | default (empty $values.store | ternary "rampmeter-store" "") }}
{{- if not (or $storeSecret $values.trustStoreNetwork (hasPrefix "rediss" $values.store) (eq $values.store "memory")) }}
{{- fail "controlPlane.store has no TLS: put a rediss:// URL with a password into controlPlane.storeSecret, or set controlPlane.trustStoreNetwork" }}
{{- end }}
# The fleet file can contain secrets.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
data:
  {{- with .Values.fleet }}
  fleet.yaml: {{ printf "%s\n" (toYaml .) | b64enc }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
  {{- with $values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $values.service.type }}
  selector:
    {{- include "rampmeter.selector" . | nindent 4 }}
    app.kubernetes.io/component: control-plane
  ports:
    # The port is not named grpc, because a service mesh would then assume that it is unencrypted.
    - {name: tls, appProtocol: tls, port: 7700, targetPort: 7700}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "rampmeter.selector" . | nindent 6 }}
      app.kubernetes.io/component: control-plane
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
spec:
  replicas: {{ $values.replicas }}
  selector:
    matchLabels:
      {{- include "rampmeter.selector" . | nindent 6 }}
      app.kubernetes.io/component: control-plane
  template:
    metadata:
      labels:
        {{- include "rampmeter.labels" . | nindent 8 }}
        app.kubernetes.io/component: control-plane
      annotations: {{- include "rampmeter.annotations" (list . $values "7780") | nindent 8 }}
    spec:
      {{- include "rampmeter.pod" . | nindent 6 }}
      serviceAccountName: {{ include "rampmeter.serviceAccount" . }}
      automountServiceAccountToken: {{ $values.mountServiceAccountToken | default false }}
      {{- include "rampmeter.placement" (list . $values "control-plane") | nindent 6 }}
      containers:
        - name: control-plane
          {{- include "rampmeter.image" . | nindent 10 }}
          args:
            - control-plane
            {{- if .Values.fleet }}
            - --config=/etc/rampmeter/fleet.yaml
            {{- end }}
            - --listen=0.0.0.0:7700
            - --http=0.0.0.0:7780
            - --pki=/var/run/rampmeter/authority
            - --wait-for-pki
            - --advertise={{ $values.advertise | default (printf "%s.%s.svc:7700" $name .Release.Namespace) }}
            - --require-tls
            {{- if $values.trustStoreNetwork }}
            - --trust-store-network
            {{- end }}
            {{- with $values.region }}
            - --region={{ . }}
            {{- end }}
            {{- if .Values.publicMetrics }}
            - --public-metrics
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            # This lets `kubectl exec … -- rampctl` work without a login.
            - {name: RAMPMETER_LOCAL_PKI, value: /var/run/rampmeter/authority}
            - name: RAMPMETER_STORE
              {{- if $storeSecret }}
              valueFrom: {secretKeyRef: {name: {{ $storeSecret }}, key: store}}
            - name: RAMPMETER_STORE_SENTINEL_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $storeSecret }}, key: sentinel-password, optional: true}}
              {{- else }}
              value: {{ $values.store | quote }}
              {{- end }}
          ports:
            - {name: tls, containerPort: 7700}
            - {name: http, containerPort: 7780}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: fleet, mountPath: /etc/rampmeter, readOnly: true}
            - {name: authority, mountPath: /var/run/rampmeter/authority, readOnly: true}
            {{- range $at, $secret := $values.secrets }}
            - {name: secret-{{ $at }}, mountPath: /var/run/rampmeter/secrets/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        - name: fleet
          secret: {secretName: {{ $name }}, defaultMode: 0440}
        - name: authority
          secret: {secretName: {{ $values.authoritySecret }}, defaultMode: 0440}
        {{- range $at, $secret := $values.secrets }}
        - name: secret-{{ $at }}
          secret: {secretName: {{ $secret }}, defaultMode: 0440}
        {{- end }}
{{- end }}
