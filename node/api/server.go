package api

import (
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"runtime/debug"
	"slices"
	"time"

	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// maxBody is the maximum size of a request body. A spec takes only a few kilobytes.
const maxBody = 1 << 20

// forwardedHeader marks a request from another node's agent. Such a request is never forwarded again.
const forwardedHeader = "Vmctl-Forwarded-By"

// Backend holds the implementations that the API server calls.
type Backend struct {
	Node           string // name of this node
	Machines       GuestManager
	Operator       LifecycleController
	Clusters       ClusterManager
	Witnesses      WitnessManager
	Observer       StatusReporter
	Hosts          MaintenanceManager
	Thirds         TiebreakerManager
	Grower         ClusterGrower
	Keys           KeyManager
	Conflicts      ConflictResolver
	Promoter       ClusterPromoter
	OthersMeasurer OthersUsageReporter
	Verifier       ReplicaVerifier
	KeptExporter   DivergedDiskExporter
	Migrator       Migrator
	Resizer        DiskResizer
	DiskMover      DiskMover
	Holder         OutputBufferingMeasurer
	Router         GuestRequestRouter
	Registrar      GuestRegistrar
	Fitter         DeviceManager
	Balancer       Balancer
	Forecaster     FailoverPredictor
	Gatekeeper     AccessManager
	Alarmer        AlarmLister
	Incidents      IncidentReporter
	Pools          PoolManager
	Log            *slog.Logger

	// The following implementations are optional. If one is nil, its routes are not served.
	Snapshotter Snapshotter
	Backups     BackupManager
	Finisher    RestoreFinisher
	Rekeyer     TargetRekeyer
	DR          DisasterRecovery
	Attacher    DiskAttacher
	Exporter    Exporter
	Measurer    UsageReporter
	Historian   LoadHistoryReader
	Images      ImageCacheManager
	Uploader    ImageUploader
	Library     ImageLibrary
	HostDevices HostDeviceManager
	Editor      GuestEditor
	Placer      GuestPlacer
	Selftester  Selftester
	Driller     Driller
	Upgrader    Upgrader
	Pending     PendingChangeManager
	Cloner      GuestCloner
	Support     SupportReporter
	Logins      LoginProber
	Executor    GuestExecutor
	SSO         SSOManager
	Jobs        *JobList
	StoredJobs  StoredJobManager
	Launcher    GuestLauncher
	Peers       PeerRouter
	// GuestName returns the name of the guest with that UUID, and any other text unchanged.
	GuestName func(nameOrUUID string) string
	// WithPeerListener runs enter, which creates or joins a cluster, once the node listens for other nodes. listen is
	// the address that the user has asked for, or "".
	WithPeerListener func(listen string, enter func() (Cluster, error)) (Cluster, error)

	// Adopted is closed once the agent has reattached to the guests that were already running when
	// it started. Requests that change state wait for that, because they would otherwise treat
	// those guests as stopped. If Adopted is nil, no request waits.
	Adopted <-chan struct{}
}

// Handler returns the HTTP handler of the API.
func (b *Backend) Handler() http.Handler {
	mux := http.NewServeMux()
	for _, route := range b.routes() {
		mux.Handle(route.Pattern, route.handler(b))
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		b.writeError(w, r, Errorf(NotFound, "unknown API call: %s %s", r.Method, r.URL.Path))
	})
	return b.recoverPanics(b.forwardToNode(b.waitForAdoption(mux)))
}

func (b *Backend) waitForAdoption(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if b.Adopted != nil && r.Method != http.MethodGet {
			select {
			case <-b.Adopted:
			case <-r.Context().Done():
				b.writeError(w, r, Errorf(Unreachable, "the request ended while the agent was adopting its guests"))
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}

// Patterns returns the http.ServeMux patterns of the routes that b serves.
func (b *Backend) Patterns() (patterns []string) {
	for _, route := range b.routes() {
		patterns = append(patterns, route.Pattern)
	}
	return patterns
}

// routes returns the routes that b serves.
func (b *Backend) routes() []Route {
	return slices.DeleteFunc(Routes(), func(r Route) bool { return r.available != nil && !r.available(b) })
}

// recoverPanics confines a panic in a handler to a failure of that one call.
func (b *Backend) recoverPanics(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			p := recover()
			if p == nil {
				return
			}
			if p == http.ErrAbortHandler { // net/http's way to abort a response, not a bug
				panic(p)
			}
			b.Log.Error("an API call failed because of a bug in the agent", "method", r.Method, "path", r.URL.Path, "panic", p, "stack", string(debug.Stack()))
			b.writeError(w, r, Errorf(Failed, "%s %s: the call failed because of a bug in the agent; see its log", r.Method, r.URL.Path))
		}()
		next.ServeHTTP(w, r)
	})
}

func (b *Backend) writeError(w http.ResponseWriter, r *http.Request, err error) {
	e := AsError(err)
	if r.Context().Err() != nil {
		e = interruptionError(r.Context())
	}
	if errors.Is(err, specs.ErrBadSpec) {
		e = &Error{Code: Usage, Message: err.Error()}
	}
	ReportJobError(r.Context(), e)
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(httpStatus(e.Code))
	_ = json.NewEncoder(w).Encode(map[string]*Error{"error": e})
}

func readBody(r *http.Request) ([]byte, error) {
	body, err := io.ReadAll(http.MaxBytesReader(nil, r.Body, maxBody))
	if err != nil {
		return nil, Errorf(Usage, "read the request: %v", err)
	}
	return body, nil
}

func readJSON(r *http.Request, v any) error {
	body, err := readBody(r)
	if err != nil {
		return err
	}
	if err := parse.DecodeJSON(body, v); err != nil {
		return Errorf(Usage, "read the request: %v", err)
	}
	return nil
}

// seconds parses a query parameter as a duration. It returns 0 if the parameter is absent.
func (r request) seconds(name string) (time.Duration, error) {
	text := r.query(name)
	if text == "" {
		return 0, nil
	}
	value, err := parse.Number(text)
	if err != nil || !(value >= 0 && value <= 86400) {
		return 0, Errorf(Usage, "%s: %q is not a number of seconds from 0 to 86400", name, text)
	}
	return time.Duration(value * float64(time.Second)), nil
}
