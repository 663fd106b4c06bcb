package records

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/store"
)

// The kinds of the shared settings that say which site holds a guest, and how old its copy is.
const (
	KindDRClaim    = "dr-claim"
	KindDRProgress = "dr-progress"
	KindDRDoubt    = "dr-doubt"
)

// DRSite is a site that this one dials, to replicate guests there.
type DRSite struct {
	ID    string   `msgpack:"id"` // identifies this site there
	Token string   `msgpack:"token"`
	Hosts []DRHost `msgpack:"hosts"`
}

// DRHost is a web console of a DRSite.
type DRHost struct {
	URL string `msgpack:"url"`
	Pin string `msgpack:"pin,omitempty"` // empty if the system's CAs vouch for it
}

// DRSource is a site whose recovery points this one accepts.
type DRSource struct {
	TokenHash string `msgpack:"token_hash"`
	Node      string `msgpack:"node"` // that has the points
	Pool      string `msgpack:"pool"`
	Limit     int64  `msgpack:"limit,omitempty"` // in bytes
	KeepDays  int    `msgpack:"keep_days"`
	// Networks and Pools map the source's names to this site's.
	Networks map[string]string `msgpack:"networks,omitempty"`
	Pools    map[string]string `msgpack:"pools,omitempty"`
}

// DRGuest says how a guest is replicated to a DRSite. It is stored under the guest's UUID, and outlives the guest.
type DRGuest struct {
	RPO                 time.Duration `msgpack:"rpo"`
	Rate                int64         `msgpack:"rate,omitempty"` // bytes per second
	StartsIfUnreachable bool          `msgpack:"starts_if_unreachable,omitempty"`
	// Networks and Pools map the other site's names to this site's, for a guest that this site has never had.
	Networks map[string]string `msgpack:"networks,omitempty"`
	Pools    map[string]string `msgpack:"pools,omitempty"`
}

// ForgetReplicationOfAbsentGuests is part of leaving a cluster. Both parts of the former cluster have the same ID at another site, so
// each speaks only for the guests that it keeps. The rows get no tombstone.
func ForgetReplicationOfAbsentGuests(tx *store.Tx) error {
	enabled, err := SharedSettings.List(tx, KindDRGuest+"/")
	for _, guest := range enabled {
		id := strings.TrimPrefix(guest.Key, KindDRGuest+"/")
		if _, failure := Guests.Get(tx, id); !errors.Is(failure, store.ErrNotFound) {
			continue
		}
		for _, kind := range []string{KindDRGuest, KindDRClaim, KindDRProgress} {
			rows, failure := SharedSettings.List(tx, kind+"/"+id)
			for _, row := range rows {
				failure = errors.Join(failure, SharedSettings.Delete(tx, row.Key))
			}
			err = errors.Join(err, failure)
		}
	}
	return err
}

// DiscardSetting deletes a shared setting without a tombstone. A DRSource that a claim names loses only its token, because
// it says where that site's recovery points are, and how its guests are mapped.
func DiscardSetting(tx *store.Tx, key string, setting Setting) error {
	site, isSource := strings.CutPrefix(key, KindDRSource+"/")
	if !isSource || len(setting.Value) == 0 {
		return SharedSettings.Delete(tx, key)
	}

	isNamed, err := isSiteNamedByClaim(tx, site)
	if err != nil {
		return err
	}
	if !isNamed {
		return SharedSettings.Delete(tx, key)
	}

	var source DRSource
	err = msgpack.Unmarshal(setting.Value, &source)
	if err != nil {
		return fmt.Errorf("read the setting %s: %w", key, err)
	}
	source.TokenHash = ""
	value, err := encode(&source)
	if err != nil {
		return err
	}

	// It is older than any namesake in the next cluster, whose token it must not replace.
	_, err = SharedSettings.Put(tx, key, Setting{Changed: time.Unix(1, 0), Value: value})
	return err
}

func isSiteNamedByClaim(tx *store.Tx, site string) (bool, error) {
	rows, err := SharedSettings.List(tx, KindDRClaim+"/")
	for _, row := range rows {
		var claim struct { // a part of offsite.Claim
			Site string `msgpack:"site"`
		}
		if msgpack.Unmarshal(row.Value.Value, &claim) == nil && claim.Site == site {
			return true, err
		}
	}
	return false, err
}
