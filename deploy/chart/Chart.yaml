apiVersion: v2
name: dynamo-ray
description: A highly available, replicated key-value store in the manner of Amazon's Dynamo, on Ray
type: application
version: 0.12.0-dev0
appVersion: 0.12.0.dev0
