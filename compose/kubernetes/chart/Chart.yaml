apiVersion: v2
name: howdah
description: A PostgreSQL cluster that keeps a leader by itself
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.26.0-0"
