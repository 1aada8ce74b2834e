apiVersion: v2
name: tenfour
description: A distributed, erasure-coded S3 object store
type: application
version: 0.5.0
appVersion: 0.5.0
# Pods of a StatefulSet that are counted from 1.
kubeVersion: ">=1.31.0-0"
