---
namespace: kagemusha
name: cluster
version: 0.9.0-dev
description: Install, configure and patch Kagemusha high-availability clusters.
readme: README.md
authors:
  - The Kagemusha authors
license:
  - Apache-2.0
tags:
  - infrastructure
  - linux
  - aws
  - cluster
repository: ""
build_ignore:
  - .ansible*
