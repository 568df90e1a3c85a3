# Six nodes in three zones, which is the default topology. Each zone needs two hosts.
sites:
  a: {zone: zone-a, nodes: 2}
  b: {zone: zone-b, nodes: 2}
  c: {zone: zone-c, nodes: 2}
