package lease

import (
	"errors"
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/records"
	"vmctl/store"
)

// Load creates the lease state machine from the stored state. It returns the records of the guests'
// current seats, and those of removed guests. Once Run has started, Load may only be called on the
// state machine's goroutine, and must be followed by Replay.
func (d *Driver) Load(selfName string, agentStartCount uint64, grown bool) (current []ha.GuestRecord, err error) {
	self, timing := ha.NodeID(selfName), ha.DefaultLeaseTiming()
	single := ha.LeaseCoreSetup{Self: self, AgentStartCount: agentStartCount, Timing: timing, Start: d.now()}
	setup := seat.Setup{
		Self: self, AgentStartCount: agentStartCount, Timing: timing, Start: d.now(),
		Pairs: map[ha.NodeID]seat.StoredPair{}, Floors: map[string]uint64{},
	}
	err = d.db.View(func(tx *store.Tx) error {
		rows, err := records.Leases.List(tx, "")
		for _, row := range rows {
			current = append(current, row.Value)
		}
		if grown {
			return errors.Join(err, loadPairs(tx, &setup, current))
		}
		shared, failure := records.ClusterConfig.Get(tx, store.SingletonKey)
		if !errors.Is(failure, store.ErrNotFound) {
			err = errors.Join(err, failure)
		}
		single.Cluster, single.Records = shared.Value, current
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("load the leases: %w", err)
	}
	core, err := ha.NewLeaseCore(single)
	if err != nil {
		return nil, err
	}
	var seats *seat.Node
	var engine engine = newSingleCore(core)
	if grown {
		if seats, err = seat.NewNode(setup); err != nil {
			return nil, err
		}
		engine = seats
		current = slices.DeleteFunc(current, func(r ha.GuestRecord) bool { id := seat.Of(r.Guest); return id.Number < seats.Newest(id.UUID) })
	} else {
		d.SetLeaseDuration(single.Cluster.Lease)
	}
	d.self, d.core, d.seats, d.engine, d.pairs = self, core, seats, engine, map[ha.NodeID]*pairActivity{}
	d.updateSilenceLimit()
	return current, nil
}

// partnerIn returns the other node of the pair that a lease record belongs to.
func partnerIn(self ha.NodeID, r ha.GuestRecord) ha.NodeID {
	return otherNode(self, [2]ha.NodeID{r.Owner, r.Standby})
}

func loadPairs(tx *store.Tx, setup *seat.Setup, leases []ha.GuestRecord) error {
	configs, err := records.PairConfigs.List(tx, "")
	for _, row := range configs {
		setup.Pairs[ha.NodeID(row.Key)] = seat.StoredPair{Cluster: row.Value}
	}
	for _, r := range leases {
		pair := setup.Pairs[partnerIn(setup.Self, r)]
		pair.Records = append(pair.Records, r)
		setup.Pairs[partnerIn(setup.Self, r)] = pair
	}
	floors, failure := records.SeatFloors.List(tx, "")
	for _, row := range floors {
		setup.Floors[row.Key] = row.Value
	}
	return errors.Join(err, failure)
}

func (d *Driver) persist(out seat.Output) error {
	if len(out.Writes)+len(out.Floors) == 0 {
		return nil
	}
	return d.db.Update(func(tx *store.Tx) error {
		for _, write := range out.Writes {
			if err := d.storeDecision(tx, write); err != nil {
				return err
			}
		}
		for _, floor := range out.Floors {
			if err := raiseFloor(tx, floor); err != nil {
				return err
			}
		}
		if d.handlers.CountVote == nil {
			return nil
		}
		return d.handlers.CountVote(tx)
	})
}

func raiseFloor(tx *store.Tx, floor seat.ID) error {
	row, err := records.SeatFloors.Get(tx, floor.UUID)
	if err == nil || errors.Is(err, store.ErrNotFound) {
		_, err = records.SeatFloors.Put(tx, floor.UUID, max(row.Value, floor.Number))
	}
	return err
}

func (d *Driver) storeDecision(tx *store.Tx, write seat.Action) (err error) {
	switch a := write.Action.(type) {
	case ha.PersistGuestRecord:
		if err = storeEpochEnd(tx, a.Record); err == nil {
			_, err = records.Leases.PutWithEpoch(tx, string(a.Record.Guest), a.Record, a.Record.Epoch)
		}
		if err == nil && a.Record.Gated && a.Record.Owner == d.self {
			err = tx.RequireFeature(records.FeatureFastFailover)
		}
	case ha.PersistCluster:
		if d.seats == nil {
			_, err = records.ClusterConfig.Put(tx, store.SingletonKey, a.Cluster)
		} else {
			_, err = records.PairConfigs.Put(tx, string(write.Partner), a.Cluster)
		}
	case ha.EraseGuestRecord:
		if d.seats == nil {
			return errors.Join(records.Leases.DeleteIfExists(tx, string(a.Guest)), records.FailoverWriteLossRecords.DeleteIfExists(tx, string(uuidOf(a.Guest))))
		}
		// A core that corrects a failed write must not delete the seat that another core has added since.
		if row, err := records.Leases.Get(tx, string(a.Guest)); err != nil || partnerIn(d.self, row.Value) == write.Partner {
			return records.Leases.DeleteIfExists(tx, string(a.Guest))
		}
	default:
		err = fmt.Errorf("no way to store %T", a)
	}
	return err
}

// storeEpochEnd does nothing unless the lease record next gives a guest a new owner. It then stores
// the old owner's epoch and whether the replica was in sync, which later shows whether the failover
// lost any writes.
func storeEpochEnd(tx *store.Tx, next ha.GuestRecord) error {
	before, err := records.Leases.Get(tx, string(next.Guest))
	if errors.Is(err, store.ErrNotFound) || err == nil && before.Value.Owner == next.Owner {
		return nil
	}
	if err != nil {
		return err
	}
	end := records.FailoverWriteLossRecord{Epoch: before.Value.Epoch, ReplicaComplete: !before.Value.Outdated}
	_, err = records.FailoverWriteLossRecords.Put(tx, string(uuidOf(next.Guest)), end)
	return err
}

// MigrateToSeats turns the stored state of a pair into that of a grown cluster. A standalone node
// passes the member through which it joins, which becomes the partner of all its guests.
func MigrateToSeats(tx *store.Tx, self, partner ha.NodeID) error {
	rows, err := records.Leases.List(tx, "")
	for _, row := range rows {
		if r := row.Value; partnerIn(self, r) != partner && err == nil {
			r.Standby, r.Outdated, r.Rev = partner, true, r.Rev+1
			_, err = records.Leases.PutWithEpoch(tx, row.Key, r, r.Epoch)
		}
	}
	if config, failure := records.ClusterConfig.Get(tx, store.SingletonKey); failure == nil && err == nil && otherNode(self, config.Value.Nodes) == partner {
		_, err = records.PairConfigs.Put(tx, string(partner), config.Value)
	}
	return errors.Join(err, records.ClusterConfig.DeleteIfExists(tx, store.SingletonKey), tx.RequireFeature(records.FeatureSeats))
}

// MigrateToSingleCore is the inverse of MigrateToSeats. config names the peer, if there is one. It
// deletes the lease records for which keep returns false.
func MigrateToSingleCore(tx *store.Tx, config ha.ClusterConfig, keep func(ha.GuestRecord) bool) error {
	leases, err := records.Leases.List(tx, "")
	for _, row := range leases {
		if !keep(row.Value) {
			err = errors.Join(err, records.Leases.Delete(tx, row.Key))
		}
	}
	configs, failure := records.PairConfigs.List(tx, "")
	for _, row := range configs {
		config.Gen = max(config.Gen, row.Value.Gen+1)
		err = errors.Join(err, records.PairConfigs.Delete(tx, row.Key))
	}
	err = errors.Join(err, failure)
	floors, failure := records.SeatFloors.List(tx, "")
	for _, row := range floors {
		err = errors.Join(err, records.SeatFloors.Delete(tx, row.Key))
	}
	err = errors.Join(err, failure)
	_, failure = records.ClusterConfig.Put(tx, store.SingletonKey, config)
	return errors.Join(err, failure)
}
