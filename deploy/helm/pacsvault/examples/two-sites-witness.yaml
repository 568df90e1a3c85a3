# One Kubernetes cluster that spans two data centers with three hosts each, and a witness in a third location.
sites:
  a: {zone: zone-a, nodes: 3}
  b: {zone: zone-b, nodes: 3}
  c: null
  w: {zone: zone-w, nodes: 1, witness: true}
