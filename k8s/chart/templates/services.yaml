{{- define "falconq.objects.services" }}
{{- $name := include "falconq.name" . }}
# Every node of every shard accepts any request.
apiVersion: v1
kind: Service
metadata:
  {{- include "falconq.metadata" (list $ $name) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    falconq.io/cluster: {{ $name | quote }}
  ports:
    - name: http
      port: 8080
      targetPort: http
      {{- if .Values.tls.enabled }}
      appProtocol: https
      {{- end }}
    {{- if .Values.adminPort }}
    - name: admin
      port: 8081
      targetPort: admin
    {{- end }}
    {{- if .Values.sqs.enabled }}
    - name: sqs
      port: 9324
      targetPort: sqs
      {{- if .Values.tls.enabled }}
      appProtocol: https
      {{- end }}
    {{- end }}
{{- range include "falconq.shards" . | fromJsonArray }}
---
# Members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata: {{- include "falconq.metadata" (list $ .peers .selector (dict "app.kubernetes.io/name" (print $name "-peers"))) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- toYaml .selector | nindent 4 }}
  ports:
    - name: raft
      port: 7000
      targetPort: raft
    - name: http
      port: 8080
      targetPort: http
    {{- if $.Values.adminPort }}
    - name: admin
      port: 8081
      targetPort: admin
    {{- end }}
{{- end }}
{{- end }}
{{- include "falconq.render" (list $ "falconq.objects.services") }}
