package cluster

import (
	"time"

	"vmctl/node/transport"
	"vmctl/store"
)

// Cluster is who belongs to the cluster and where they are. Mode and
// witness in force are the lease core's business (records.Shared).
type Cluster struct {
	Identity  transport.Sealed `msgpack:"identity"`
	Members   []Member         `msgpack:"members"`
	Witnesses []Witness        `msgpack:"witnesses"` // every one that may still be asked, newest last
	// Joins counts the nodes that were admitted, by whichever node: one that replaces a
	// lost one under its name is told from it by that.
	Joins uint64 `msgpack:"joins,omitempty"`
}

type Member struct {
	Name string `msgpack:"name"`
	Addr string `msgpack:"addr"`
	// Told is what the node said of its address last, which may leave the host out.
	Told string `msgpack:"told,omitempty"`
}

type Witness struct {
	ID          string `msgpack:"id"` // new with every new state directory
	Name        string `msgpack:"name"`
	Addr        string `msgpack:"addr"`
	Fingerprint []byte `msgpack:"fingerprint"`
}

// joinToken is a join token that was given out.
type joinToken struct {
	Expires time.Time `msgpack:"expires"`
	UsedBy  string    `msgpack:"used_by"`
}

// Own holds what is the node's own.
type Own struct {
	Name        string `msgpack:"name"`
	Boot        uint64 `msgpack:"boot"` // counts starts of the agent
	Maintenance bool   `msgpack:"maintenance"`
	Down        bool   `msgpack:"down"`    // shut down on purpose; until the next start
	Version     uint64 `msgpack:"version"` // rises with every change of the two
	// HostBoot is the start of the host with which its guests were last started.
	HostBoot string `msgpack:"host_boot,omitempty"`
}

var (
	Clusters   = store.NewTable[Cluster]("cluster")
	tokenTable = store.NewTable[joinToken]("tokens")
	peerTable  = store.NewTable[State]("peers")
	nodeTable  = store.NewTable[Own]("node")
)
