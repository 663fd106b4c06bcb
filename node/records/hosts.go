package records

// KindHost is the kind of the shared records that each host writes about itself; see package node/service/site.
const KindHost = "host"

// KindThresholdGuest is the kind of the shared records that give the UUID of each guest that the thresholds name.
const KindThresholdGuest = "threshold-guest"
