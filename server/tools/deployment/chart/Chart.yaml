apiVersion: v2
name: everwrite
description: The regions of an Everwrite cluster, with scheduled backups
type: application
version: 0.7.0
appVersion: 0.7.0
