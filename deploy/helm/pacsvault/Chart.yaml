apiVersion: v2
name: pacsvault
description: A distributed DICOM archive that remains available when a site fails
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.28.0-0"
keywords: [dicom, dicomweb, pacs, s3, storage]
