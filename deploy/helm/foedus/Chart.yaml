apiVersion: v2
name: foedus
description: An active foedus server and its standby, on PostgreSQL and object storage
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.28.0-0"
