package vote

import (
	"errors"
	"strings"

	"vmctl/ha"
	"vmctl/store"
)

var (
	leaseRows        = store.NewTable[ha.GuestRecord]("leases")      // key: cluster/guest
	seatRows         = store.NewTable[ha.GuestRecord]("votes")       // key: cluster/node/node/seat
	expelledRows     = store.NewTable[bool]("votes-expelled")        // key: cluster/node
	installationRows = store.NewTable[uint64]("votes-installations") // key: cluster/node
)

func deleteRows[T any](tx *store.Tx, table store.Table[T], cluster string) error {
	rows, err := table.List(tx, cluster+"/")
	for _, row := range rows {
		err = errors.Join(err, table.Delete(tx, row.Key))
	}
	return err
}

// A table is the stored form of a cluster's votes. A cluster that grows or shrinks has votes in both
// tables for a while. It knows them as two unrelated voters, so they share no state.
type table interface {
	// voterID returns the ID under which a Service with the given ID casts these votes.
	voterID(service ha.NodeID) ha.NodeID
	// isSwept reports whether a record stays until a sweep deletes it; see ha.WitnessSetup.KeepTombstones.
	isSwept() bool
	load(tx *store.Tx, cluster string) (map[pair][]ha.GuestRecord, error)
	put(tx *store.Tx, cluster string, p pair, record ha.GuestRecord) error
	erase(tx *store.Tx, cluster string, p pair, guest ha.GuestID) error
}

// singlePairTable holds the votes of clusters that have not grown.
type singlePairTable struct{}

// singlePair stands for the only pair of such a cluster. It has no names, because its votes outlast
// the replacement of a node.
var singlePair pair

func (singlePairTable) voterID(service ha.NodeID) ha.NodeID {
	witness, _ := Voter(service)
	return ha.NodeID(witness)
}

func (singlePairTable) isSwept() bool { return false }

func (singlePairTable) key(cluster string, guest ha.GuestID) string {
	return cluster + "/" + strings.ReplaceAll(string(guest), "/", "_")
}

func (singlePairTable) load(tx *store.Tx, cluster string) (map[pair][]ha.GuestRecord, error) {
	rows, err := leaseRows.List(tx, cluster+"/")
	var records []ha.GuestRecord
	for _, row := range rows {
		records = append(records, row.Value)
	}
	return map[pair][]ha.GuestRecord{singlePair: records}, err
}

func (t singlePairTable) put(tx *store.Tx, cluster string, _ pair, record ha.GuestRecord) error {
	_, err := leaseRows.PutWithEpoch(tx, t.key(cluster, record.Guest), record, record.Epoch)
	return err
}

func (t singlePairTable) erase(tx *store.Tx, cluster string, _ pair, guest ha.GuestID) error {
	return leaseRows.DeleteIfExists(tx, t.key(cluster, guest))
}

// seatTable holds the votes for the pairs of grown clusters.
type seatTable struct{}

func (seatTable) voterID(service ha.NodeID) ha.NodeID { return service }

func (seatTable) isSwept() bool { return true }

func (seatTable) key(cluster string, p pair, seat ha.GuestID) string {
	return strings.Join([]string{cluster, p[0], p[1], string(seat)}, "/")
}

func (seatTable) load(tx *store.Tx, cluster string) (map[pair][]ha.GuestRecord, error) {
	rows, err := seatRows.List(tx, cluster+"/")
	stored := map[pair][]ha.GuestRecord{}
	for _, row := range rows {
		p := pair(strings.SplitN(strings.TrimPrefix(row.Key, cluster+"/"), "/", 3)[:2])
		stored[p] = append(stored[p], row.Value)
	}
	return stored, err
}

func (t seatTable) put(tx *store.Tx, cluster string, p pair, record ha.GuestRecord) error {
	_, err := seatRows.Put(tx, t.key(cluster, p, record.Guest), record)
	return err
}

func (t seatTable) erase(tx *store.Tx, cluster string, p pair, seat ha.GuestID) error {
	return seatRows.DeleteIfExists(tx, t.key(cluster, p, seat))
}

// isValidName reports whether a node's name can be part of a key.
func isValidName(name string) bool {
	return name != "" && len(name) <= maxIDLength && !strings.Contains(name, "/")
}
