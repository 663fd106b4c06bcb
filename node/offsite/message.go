package offsite

import (
	"time"

	"vmctl/node/model"
	"vmctl/node/protocol"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

// Status is what a site says about one guest: first on a connection, then after each change, and as its heartbeat.
type Status struct {
	Site      string `msgpack:"site"` // the sender's ID
	Tenure    Tenure `msgpack:"tenure"`
	Stage     Stage  `msgpack:"stage"`
	Name      string `msgpack:"name,omitempty"`
	IsRunning bool   `msgpack:"running,omitempty"` // the guest runs, or is about to
	IsLeaving bool   `msgpack:"leaving,omitempty"` // this site is handing it over
	IsRemoved bool   `msgpack:"removed,omitempty"` // by its holder
	// Newest is the last point that has arrived whole, and Incomplete the one that has arrived in part.
	Newest     string   `msgpack:"newest,omitempty"`
	Incomplete string   `msgpack:"incomplete,omitempty"`
	Problem    string   `msgpack:"problem,omitempty"`
	Warning    string   `msgpack:"warning,omitempty"` // of the last handover
	Activity   Activity `msgpack:"activity,omitempty"`
	// Verified is the ID of the last MoveRequest for which this site has read its whole copy.
	Verified string `msgpack:"verified,omitempty"`
	// Declined is the ID of the last MoveRequest that has failed, and Reason says why.
	Declined string       `msgpack:"declined,omitempty"`
	Reason   *model.Error `msgpack:"reason,omitempty"`
	// Question is how the accepting site asks before a cold start. The other site repeats it as Answer.
	Question string `msgpack:"question,omitempty"`
	Answer   string `msgpack:"answer,omitempty"`
	// Obstacle says what the site with the copy lacks for a promotion.
	Obstacle string `msgpack:"obstacle,omitempty"`
	// NICNeeds is what the guest has on the holder's network.
	NICNeeds specs.NICNeeds `msgpack:"nic_needs"`
	// The holder says which size its takeover has chosen, and repeats the warnings of that, one on each line.
	Size            Size   `msgpack:"size,omitempty"`
	ArrivalWarnings string `msgpack:"arrival_warnings,omitempty"`
	// The site with the copy says whether the guest's disks, its spec and its boot files would be on encrypted storage there, both
	// as points and after a promotion. HasFormerGuest says that it still has the guest from an earlier tenure.
	EncryptsDisks     bool `msgpack:"encrypts_disks,omitempty"`
	EncryptsFiles     bool `msgpack:"encrypts_files,omitempty"`
	EncryptsBootFiles bool `msgpack:"encrypts_boot,omitempty"`
	HasFormerGuest    bool `msgpack:"has_former,omitempty"`

	protocol.SiteStatusFlags

	// Only the dialing site sets these. An RPO of 0 means that it has ended the replication.
	RPO                 time.Duration `msgpack:"rpo,omitempty"`
	Rate                int64         `msgpack:"rate,omitempty"` // bytes per second
	StartsIfUnreachable bool          `msgpack:"starts_if_unreachable,omitempty"`
	Request             MoveRequest   `msgpack:"request,omitempty"`
}

// Activity is how far the holder is with a point that takes long. At most one field is not 0.
type Activity struct {
	ReadBytes int64 `msgpack:"read,omitempty"`
	SentBytes int64 `msgpack:"sent,omitempty"`
}

// MoveRequest asks the holder to hand the guest over.
type MoveRequest struct {
	ID          string        `msgpack:"id"`
	Name        string        `msgpack:"name,omitempty"`
	StopTimeout time.Duration `msgpack:"stop_timeout,omitempty"`
	Size        Size          `msgpack:"size,omitempty"`
}

// Offer begins the transfer of a point.
type Offer struct {
	Manifest snapshot.Manifest `msgpack:"manifest"`
	Age      time.Duration     `msgpack:"age"` // a duration, because the sites' clocks may differ
	// Move is set before a handover. The receiver then also says whether it could run the guest.
	Move *MoveRequest `msgpack:"move,omitempty"`
}

// position is a place in a manifest's parts.
type position struct {
	Part   int   `msgpack:"part" json:"part"`
	Offset int64 `msgpack:"offset" json:"offset"`
}

// demand answers an Offer.
type demand struct {
	IsStored bool     `msgpack:"stored,omitempty"`
	From     position `msgpack:"from"`
	// Base has the parts that the edits apply to. From the position on, they equal those of Origin, which the sender may have.
	Base   []snapshot.Part `msgpack:"base"`
	Origin []snapshot.Part `msgpack:"origin"`
}

// ReadRequest asks for a range of a point's disk.
type ReadRequest struct {
	Point  string `msgpack:"point"`
	Disk   string `msgpack:"disk"`
	Offset int64  `msgpack:"offset"`
	Length int    `msgpack:"length"`
}

// MaxRead limits ReadRequest.Length.
const MaxRead = 256 << 10

// Listing describes the guests that a site knows from the other, or the points of one guest.
type Listing struct {
	Guests map[string]string `msgpack:"guests,omitempty"` // names by UUID
	Points []Summary         `msgpack:"points,omitempty"`

	Settings map[string]Settings `msgpack:"settings,omitempty"` // by UUID
}

// Summary describes a point.
type Summary struct {
	ID    string          `msgpack:"id"`
	Age   time.Duration   `msgpack:"age"`
	Bytes int64           `msgpack:"bytes"`
	Added int64           `msgpack:"added"`
	Disks []snapshot.Disk `msgpack:"disks"`
	// KeptFor is the least time for which retention will keep the point, or 0 if there is none.
	KeptFor time.Duration `msgpack:"kept_for,omitempty"`
}

type kind uint8

// A site has at most one request outstanding. Within a transfer, edits get no reply.
const (
	kindStatus kind = iota
	kindReply
	kindOffer
	kindAsk // for digests
	kindEdit
	kindEnd
	kindList
	kindRead
	kindSpare
)

// message is the only thing on the wire. Its kind says which fields are set.
type message struct {
	Kind    kind                 `msgpack:"k"`
	Part    int                  `msgpack:"p,omitempty"`
	Start   int64                `msgpack:"s,omitempty"`
	Length  int64                `msgpack:"n,omitempty"`
	Data    []byte               `msgpack:"d,omitempty"`
	Level   int                  `msgpack:"level,omitempty"`
	Indexes []int64              `msgpack:"indexes,omitempty"`
	Digests [][]byte             `msgpack:"digests,omitempty"`
	Status  *Status              `msgpack:"status,omitempty"`
	Offer   *Offer               `msgpack:"offer,omitempty"`
	Demand  *demand              `msgpack:"demand,omitempty"`
	Read    *ReadRequest         `msgpack:"read,omitempty"`
	Spare   *repository.BlockRef `msgpack:"spare,omitempty"`
	Listing *Listing             `msgpack:"listing,omitempty"`
	Error   *model.Error         `msgpack:"error,omitempty"`

	Following []repository.BlockRef `msgpack:"following,omitempty"` // more spares that are welcome
	Blocks    [][]byte              `msgpack:"blocks,omitempty"`    // the first of those, each empty if it was not found

	// Only the first status has these.
	Protocol protocol.Number `msgpack:"protocol,omitempty"`
	protocol.SiteGreetingFlags
}
