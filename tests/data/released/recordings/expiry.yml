pathDefaults:
  recordDeleteAfter: "0s"

# The agent deletes expired recordings, with these retentions:
# retention 7d
# path-retention 30d ~^(?:gate)$
# former-retention forever until 1798477200 ~^(?:yard)$
