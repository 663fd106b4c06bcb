package api

import (
	"io"
	"net/http"
	"strings"
	"time"
)

// The limits of a guest's RPO, the age that its copy at another site should not exceed.
const (
	MinRPO     = time.Minute
	MaxRPO     = 7 * 24 * time.Hour
	DefaultRPO = 5 * time.Minute
)

// What a site does at a cold start of a guest if the other site does not answer.
const (
	DRWait  = "wait"
	DRStart = "start"
)

// DRState summarizes a guest's replication.
type DRState string

// Values of DRState.
const (
	DRFirstCopy   DRState = "first-copy"
	DRReplicating DRState = "replicating"
	DRLate        DRState = "late"
	DRTakingOver  DRState = "taking-over"
	DREnded       DRState = "ended"
)

// DRGuest describes a guest that is replicated between this site and another.
type DRGuest struct {
	VM         string  `json:"vm"`
	UUID       string  `json:"uuid"`
	Site       string  `json:"site"`
	Here       bool    `json:"here"` // this site holds the guest, and the other one has the copy
	Node       string  `json:"node"` // that sends or receives it
	Generation uint64  `json:"generation"`
	State      DRState `json:"state"`
	Problem    string  `json:"problem,omitempty"`
	RPOSeconds float64 `json:"rpo_seconds"`
	// Point is the newest recovery point that has arrived. Time and AgeSeconds say when the guest last equalled it.
	Point      string   `json:"point,omitempty"`
	Time       *Time    `json:"time,omitempty"`
	AgeSeconds *float64 `json:"age_seconds,omitempty"`
	SentBytes  int64    `json:"sent_bytes,omitempty"` // on the point's last connection
	// While a point takes long, one of these says how much has been read from the disks, or sent.
	ReadingBytes int64 `json:"reading_bytes,omitempty"`
	SendingBytes int64 `json:"sending_bytes,omitempty"`
	// Only the dialing site has these.
	Rate          int64  `json:"rate,omitempty"` // bytes per second
	IfUnreachable string `json:"if_unreachable,omitempty"`
	// Obstacle says what the site with the copy lacks to promote the guest as it is.
	Obstacle string `json:"obstacle,omitempty"`
	// Warning is set only by Enable. It names the backup targets that do not know of the replication yet.
	Warning string `json:"warning,omitempty"`
}

// DRSite is a site to which this one can replicate.
type DRSite struct {
	Name string   `json:"name"`
	URLs []string `json:"urls"`
	// Pins identify the keys of its hosts, unless the system's CAs vouch for them.
	Pins     []string `json:"pins,omitempty"`
	SystemCA bool     `json:"system_ca,omitempty"`
}

// DRSource is a site whose recovery points this one accepts.
type DRSource struct {
	Name       string            `json:"name"`
	Node       string            `json:"node"`
	Pool       string            `json:"pool"`
	LimitBytes int64             `json:"limit_bytes,omitempty"`
	UsedBytes  *int64            `json:"used_bytes,omitempty"` // known only on Node
	KeepDays   int               `json:"keep_days"`
	Networks   map[string]string `json:"networks,omitempty"`
	Pools      map[string]string `json:"pools,omitempty"`
	Token      string            `json:"token,omitempty"` // only in the response that creates it

	Warnings []string `json:"warnings,omitempty"` // only in the response to a change
}

// DRStatus describes this site's part in disaster recovery.
type DRStatus struct {
	Guests  []DRGuest  `json:"guests"`
	Sites   []DRSite   `json:"sites"`
	Sources []DRSource `json:"sources"`
}

// DRPoint is a recovery point.
type DRPoint struct {
	ID          string         `json:"id"`
	Time        Time           `json:"time"`
	AgeSeconds  float64        `json:"age_seconds"`
	Bytes       int64          `json:"bytes"`
	StoredBytes int64          `json:"stored_bytes"`
	Disks       []SnapshotDisk `json:"disks"`
	// KeptUntil is the earliest time at which retention can remove the point. It is omitted if it has passed, or is unknown.
	KeptUntil *Time `json:"kept_until,omitempty"`
}

// DRAcceptOptions add or change a source. What they omit stays. An empty value removes an entry of Networks or Pools.
type DRAcceptOptions struct {
	Pool       string            `json:"pool,omitempty"`
	LimitBytes *int64            `json:"limit_bytes,omitempty"`
	KeepDays   int               `json:"keep_days,omitempty"`
	Networks   map[string]string `json:"networks,omitempty"`
	Pools      map[string]string `json:"pools,omitempty"`
	NewToken   bool              `json:"renew,omitempty"`
}

// DRSeedOptions name the backups that become the base of a source's first transfers.
type DRSeedOptions struct {
	Target string `json:"target"`
	VM     string `json:"vm,omitempty"` // empty for all guests of other clusters
}

// DRSiteOptions add a site. Each URL needs its fingerprint, unless its key is pinned already or SystemCA is set.
type DRSiteOptions struct {
	URLs         []string `json:"urls"`
	Fingerprints []string `json:"fingerprints,omitempty"`
	Pins         []string `json:"pins,omitempty"` // replace the keys that are pinned already; see DRSite
	SystemCA     bool     `json:"system_ca,omitempty"`
	Token        string   `json:"token,omitempty"`
	Replace      bool     `json:"replace,omitempty"`
}

// DREnableOptions begin or change a guest's replication. What they omit stays.
type DREnableOptions struct {
	Site          string  `json:"site,omitempty"`
	RPOSeconds    float64 `json:"rpo_seconds,omitempty"`
	Rate          *int64  `json:"rate,omitempty"`
	IfUnreachable string  `json:"if_unreachable,omitempty"`
}

// Check refuses values outside the limits.
func (o DREnableOptions) Check() error {
	const minRate = 8 << 10 // lets a heartbeat overtake the data in time
	switch {
	case o.RPOSeconds != 0 && (o.RPOSeconds < MinRPO.Seconds() || o.RPOSeconds > MaxRPO.Seconds()):
		return Errorf(Usage, "rpo: use 1m to 168h")
	case o.Rate != nil && *o.Rate != 0 && *o.Rate < minRate:
		return Errorf(Usage, "rate: use 8K or more a second, or 0 for no limit")
	case o.IfUnreachable != "" && o.IfUnreachable != DRWait && o.IfUnreachable != DRStart:
		return Errorf(Usage, "if unreachable %.40q: use %s or %s", o.IfUnreachable, DRWait, DRStart)
	}
	return nil
}

// DRDisableOptions end a guest's replication.
type DRDisableOptions struct {
	Force        bool `json:"force,omitempty"`
	DeletePoints bool `json:"delete_points,omitempty"`
}

// DRTestOptions start guests from their points on a closed network.
type DRTestOptions struct {
	Also           []string `json:"also,omitempty"` // further guests
	Point          string   `json:"point,omitempty"`
	Keep           bool     `json:"keep,omitempty"`
	Console        string   `json:"console,omitempty"`
	TimeoutSeconds float64  `json:"timeout_seconds,omitempty"`
	Force          bool     `json:"force,omitempty"`
	// These are as in the promotion that is rehearsed.
	Networks map[string]string `json:"networks,omitempty"`
	Pools    map[string]string `json:"pools,omitempty"`
	GuestSize
	// AllowUnencrypted lets points on encrypted storage become guests on unencrypted storage.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`
}

// DRPromoteOptions start guests from their points for real.
type DRPromoteOptions struct {
	Also           []string          `json:"also,omitempty"`
	Point          string            `json:"point,omitempty"`
	As             string            `json:"as,omitempty"`
	Networks       map[string]string `json:"networks,omitempty"`
	Pools          map[string]string `json:"pools,omitempty"`
	ConfirmSiteOff bool              `json:"confirm_site_off,omitempty"`
	Force          bool              `json:"force,omitempty"`
	GuestSize
	// AllowUnencrypted lets points on encrypted storage become guests on unencrypted storage.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`
}

// DRMoveOptions move a guest between two working sites.
type DRMoveOptions struct {
	Here               bool              `json:"here,omitempty"` // to this site, and otherwise from it
	As                 string            `json:"as,omitempty"`
	StopTimeoutSeconds float64           `json:"stop_timeout_seconds,omitempty"`
	Force              bool              `json:"force,omitempty"` // with Here, skip the checks of networks, memory and space
	Networks           map[string]string `json:"networks,omitempty"`
	Pools              map[string]string `json:"pools,omitempty"`
	GuestSize
}

// DRPhase is a step of a command.
type DRPhase string

// Values of DRPhase.
const (
	DRSeeding  DRPhase = "seeding"
	DRWaiting  DRPhase = "listening for the other site"
	DRSending  DRPhase = "sending"
	DRChecking DRPhase = "checking the copy"
	DRStopping DRPhase = "shutting down"
	DRStarting DRPhase = "starting"
	DRDone     DRPhase = "done"
)

// DRProgress is the progress, and finally the result, of a command.
type DRProgress struct {
	VM        string      `json:"vm"`
	Phase     DRPhase     `json:"phase"`
	SentBytes int64       `json:"sent_bytes,omitempty"`
	Seeded    []string    `json:"seeded,omitempty"`
	Started   []DRStarted `json:"started,omitempty"`
	Warnings  []string    `json:"warnings,omitempty"`
}

// DRStarted is a guest that a test or a promotion has started.
type DRStarted struct {
	VM      string  `json:"vm"`
	UUID    string  `json:"uuid"`
	Point   DRPoint `json:"point"`
	Seconds float64 `json:"seconds"`
	Failed  string  `json:"failed,omitempty"` // why a test guest has not booted
}

// DRPurpose says what a session between two sites is for.
type DRPurpose string

// Values of DRPurpose.
const (
	DRReplicate DRPurpose = "replicate"
	DRAsk       DRPurpose = "ask"  // who holds the guest
	DRRead      DRPurpose = "read" // list and read points
)

// AttachOptions name a stored disk that is attached to a guest, read-only.
type AttachOptions struct {
	From string `json:"from"` // SNAPSHOT, GUEST/SNAPSHOT, or the ID of a snapshot, backup or recovery point; then :DISK, unless it has one
	Name string `json:"name,omitempty"`
}

// SourceCallerPrefix begins the Caller.User of a source, which has the role Replicate. No account can have such a name.
const SourceCallerPrefix = "site:"

const drProtocol = "vmctl-dr"

func drRoutes() []Route {
	withPoints := func(e endpoint) endpoint {
		e.nodeFor = func(b *Backend, r *http.Request) string {
			return b.DR.NodeFor(r.PathValue("vm"), r.PathValue("site")+r.URL.Query().Get("site"), true)
		}
		return e
	}
	onResponsible := func(e endpoint) endpoint {
		e.nodeFor = func(b *Backend, r *http.Request) string {
			return b.DR.NodeFor(r.PathValue("vm"), r.URL.Query().Get("site"), false)
		}
		return e
	}
	session := streams[empty](protocolUpgrade, (*Backend).serveDRSession)
	session.nodeFor = func(b *Backend, r *http.Request) string {
		return b.DR.NodeFor(r.URL.Query().Get("guest"), sourceOf(r), DRPurpose(r.URL.Query().Get("purpose")) == DRRead)
	}
	return []Route{
		{"GET /v1/dr", Look, "show the guests that are replicated with other sites", "", returnsJSON((*Backend).showDR)},
		{"PUT /v1/dr/sources/{site}", Administer, "accept the recovery points of a site", "", withPoints(exchangesJSON((*Backend).acceptSource))},
		{"POST /v1/dr/sources/{site}/seed", Administer, "seed a site's guests from backups", "", withPoints(reportsProgress((*Backend).seedSource))},
		{"PUT /v1/dr/sites/{site}", Administer, "add a site to replicate to", "", exchangesJSON((*Backend).addDRSite)},
		{"DELETE /v1/dr/sites/{site}", Administer, "remove a site of either kind", "", returnsJSON((*Backend).removeDRSite)},
		{"POST /v1/dr/guests/{vm}/enable", Administer, "replicate a guest to a site", "", onOwner(exchangesJSON((*Backend).enableDR))},
		{"POST /v1/dr/guests/{vm}/disable", Administer, "end a guest's replication", "site", onResponsible(exchangesJSON((*Backend).disableDR))},
		{"GET /v1/dr/guests/{vm}/points", Look, "list a guest's recovery points", "site", withPoints(returnsJSON((*Backend).listDRPoints))},
		{"POST /v1/dr/guests/{vm}/remove-points", Administer, "remove recovery points that this site has received", "site",
			withPoints(exchangesJSON((*Backend).removeDRPoints))},
		{"POST /v1/dr/guests/{vm}/test", Administer, "start guests on a closed network", "site", withPoints(reportsProgress((*Backend).testDR))},
		{"POST /v1/dr/guests/{vm}/promote", Administer, "start another site's guests here", "site", withPoints(reportsProgress((*Backend).promoteDR))},
		{"POST /v1/dr/guests/{vm}/move", Administer, "move a guest between two sites", "site", onResponsible(reportsProgress((*Backend).moveDR))},
		{"POST /v1/dr/guests/{vm}/confirm-not-promoted", Administer, "let a guest start although the other site does not answer", "",
			onOwner(returnsJSON((*Backend).confirmNotPromoted))},
		{"GET /v1/dr/session", Replicate, "speak to this site as a source, with Upgrade: " + drProtocol, "purpose guest", session},
	}
}

func sourceOf(r *http.Request) string {
	if caller := ClaimedCaller(r.Header); caller.Role == Replicate {
		return strings.TrimPrefix(caller.User, SourceCallerPrefix)
	}
	return ""
}

func (b *Backend) serveDRSession(w http.ResponseWriter, r request) {
	purpose, guest := DRPurpose(r.query("purpose")), r.query("guest")
	if r.Header.Get("Upgrade") != drProtocol || sourceOf(r.Request) == "" {
		b.writeError(w, r.Request, Errorf(Usage, "a session needs an Upgrade to %s, and a token of `vmctl dr accept`", drProtocol))
		return
	}
	conn, buffered, err := upgrade(w, drProtocol)
	if err != nil {
		b.Log.Warn("cannot open a session with another site", "error", err)
		return
	}
	defer conn.Close()
	b.DR.ServeSession(r.Context(), sourceOf(r.Request), purpose, guest, struct {
		io.Reader
		io.WriteCloser
	}{buffered, conn})
}

func (b *Backend) showDR(r request) (DRStatus, error) { return b.DR.Status(r.Context()) }

func (b *Backend) acceptSource(r request, o DRAcceptOptions) (DRSource, error) {
	return b.DR.Accept(r.Context(), r.PathValue("site"), o)
}

func (b *Backend) seedSource(r request, o DRSeedOptions, onProgress func(DRProgress)) (DRProgress, error) {
	return b.DR.Seed(r.Context(), r.PathValue("site"), o, onProgress)
}

func (b *Backend) addDRSite(r request, o DRSiteOptions) (DRSite, error) {
	return b.DR.AddSite(r.Context(), r.PathValue("site"), o)
}

func (b *Backend) removeDRSite(r request) (empty, error) {
	return empty{}, b.DR.RemoveSite(r.Context(), r.PathValue("site"))
}

func (b *Backend) enableDR(r request, o DREnableOptions) (DRGuest, error) {
	return b.DR.Enable(r.Context(), r.guest(), o)
}

func (b *Backend) disableDR(r request, o DRDisableOptions) (empty, error) {
	return empty{}, b.DR.Disable(r.Context(), r.guest(), r.query("site"), o)
}

func (b *Backend) listDRPoints(r request) ([]DRPoint, error) {
	return b.DR.Points(r.Context(), r.guest(), r.query("site"))
}

func (b *Backend) testDR(r request, o DRTestOptions, onProgress func(DRProgress)) (DRProgress, error) {
	return b.DR.Test(r.Context(), r.guest(), r.query("site"), o, onProgress)
}

func (b *Backend) promoteDR(r request, o DRPromoteOptions, onProgress func(DRProgress)) (DRProgress, error) {
	return b.DR.Promote(r.Context(), r.guest(), r.query("site"), o, onProgress)
}

func (b *Backend) moveDR(r request, o DRMoveOptions, onProgress func(DRProgress)) (DRProgress, error) {
	return b.DR.Move(r.Context(), r.guest(), r.query("site"), o, onProgress)
}

func (b *Backend) confirmNotPromoted(r request) (empty, error) {
	return empty{}, b.DR.ConfirmNotPromoted(r.Context(), r.guest())
}

func (b *Backend) attachDisk(r request, o AttachOptions) (VM, error) {
	return b.AttachDisk(r.Context(), r.guest(), o)
}
