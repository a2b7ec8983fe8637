# The settings that are specific to this host. docs/guides/gateway.md describes them, and docs/reference/keys.md lists every key.
# `rampctl validate` checks this file.
listeners:
  - address: 0.0.0.0:8080
#  - address: 0.0.0.0:443
#    tls: {certificates: [{cert_file: /etc/rampmeter/cert.pem, key_file: /etc/rampmeter/key.pem}]}
