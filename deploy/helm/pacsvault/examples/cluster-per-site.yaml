# One Kubernetes cluster for each site. Install the same values in each, with `--set multiCluster.localSite=SITE`.
# The address is that of any host in the site. Node N of each site is reachable on port 30740 + N.
#
# Site a generates the keys and initializes the cluster. The other sites wait for a copy of its Secret pacsvault-keys.
sites:
  a: {address: 10.1.0.11, nodes: 2}
  b: {address: 10.2.0.11, nodes: 2}
  c: {address: 10.3.0.11, nodes: 2}
