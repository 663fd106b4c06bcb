package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"runtime/debug"
	"strconv"
	"time"

	"vmctl/vm"
	"vmctl/vm/parse"
)

// maxBody is the maximum size of a request body. A spec takes only a few kilobytes.
const maxBody = 1 << 20

// forwardedHeader marks a request from the peer's agent. Such a request is never forwarded again.
const forwardedHeader = "Vmctl-Forwarded-By"

// Backend holds the implementations that the API server calls.
type Backend struct {
	Node         string
	Machines     Machines
	Operator     Operator
	Clusters     Clusters
	Witnesses    Witnesses
	Observer     Observer
	Hosts        Hosts
	Thirds       Thirds
	Verifier     Verifier
	KeptExporter KeptExporter
	Migrator     Migrator
	Resizer      Resizer
	DiskMover    DiskMover
	Holder       Holder
	Router       Router
	Registrar    Registrar
	Log          *slog.Logger

	Snapshotter Snapshotter
	Backups     BackupKeeper
	Exporter    Exporter
	Measurer    Measurer
	Historian   Historian
	Images      ImageKeeper
	Fitter      Fitter
	Balancer    Balancer
	Forecaster  Forecaster
	Gatekeeper  Gatekeeper
	Alarmer     Alarmer

	// Adopted is closed once the agent has adopted the guests that were already running. Requests
	// that change state wait for it, because they would otherwise treat those guests as stopped. If
	// Adopted is nil, no request waits.
	Adopted <-chan struct{}
}

// Handler returns the HTTP handler of the API.
func (b *Backend) Handler() http.Handler {
	mux := b.routes()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		b.writeError(w, r, Errorf(NotFound, "unknown API call: %s %s", r.Method, r.URL.Path))
	})
	return b.recoverPanics(b.waitForAdoption(mux))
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

// Patterns returns the http.ServeMux patterns of all routes.
func (b *Backend) Patterns() []string { return b.routes().patterns }

// routeMux is an http.ServeMux that records the patterns registered through HandleFunc.
type routeMux struct {
	http.ServeMux
	patterns []string
}

func (r *routeMux) HandleFunc(pattern string, serve http.HandlerFunc) {
	r.patterns = append(r.patterns, pattern)
	r.Handle(pattern, serve)
}

func (b *Backend) routes() *routeMux {
	mux := new(routeMux)
	b.balanceRoutes(mux)
	b.consoleRoutes(mux)
	b.alarmRoutes(mux)
	b.nodeRoutes(mux)
	b.machineRoutes(mux)
	b.hardwareRoutes(mux)
	if b.Snapshotter != nil {
		b.snapshotRoutes(mux)
	}
	if b.Backups != nil {
		b.backupRoutes(mux)
	}
	if b.Exporter != nil {
		b.exportRoutes(mux)
	}
	if b.Measurer != nil {
		b.usageRoutes(mux)
	}
	if b.Historian != nil {
		b.historyRoutes(mux)
	}
	if b.Images != nil {
		b.imageRoutes(mux)
	}
	return mux
}

// recoverPanics confines a panic in a handler to a failure of that one call.
func (b *Backend) recoverPanics(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			p := recover()
			if p == nil {
				return
			}
			if p == http.ErrAbortHandler { // a deliberately aborted response
				panic(p)
			}
			b.Log.Error("an API call failed because of a bug in the agent", "method", r.Method, "path", r.URL.Path, "panic", p, "stack", string(debug.Stack()))
			b.writeError(w, r, Errorf(Failed, "%s %s: the call failed because of a bug in the agent; see its log", r.Method, r.URL.Path))
		}()
		next.ServeHTTP(w, r)
	})
}

func (b *Backend) nodeRoutes(mux *routeMux) {
	mux.HandleFunc("GET /v1/status", jsonHandler(b, func(r *http.Request) (any, error) { return b.Observer.Status(r.Context()) }))
	mux.HandleFunc("GET /v1/ha", jsonHandler(b, func(r *http.Request) (any, error) { return b.Observer.HA(r.Context()) }))
	mux.HandleFunc("GET /v1/ha/{vm}", jsonHandler(b, func(r *http.Request) (any, error) {
		return b.Observer.Why(r.Context(), r.PathValue("vm"))
	}))
	mux.HandleFunc("POST /v1/ha/{vm}/promote", jsonHandler(b, b.promote))
	mux.HandleFunc("GET /v1/events", b.events)
	mux.HandleFunc("POST /v1/node/maintenance", jsonHandler(b, func(r *http.Request) (any, error) {
		var in struct{ On bool }
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Hosts.Maintenance(r.Context(), in.On)
	}))
	mux.HandleFunc("GET /v1/node/emptying", jsonHandler(b, func(r *http.Request) (any, error) { return b.Hosts.Emptying(r.Context()) }))
	mux.HandleFunc("POST /v1/node/shutdown", jsonHandler(b, func(r *http.Request) (any, error) { return b.Hosts.Shutdown(r.Context()) }))
	mux.HandleFunc("POST /v1/node/notify-test", jsonHandler(b, func(r *http.Request) (any, error) { return b.Hosts.NotifyTest(r.Context()) }))
	mux.HandleFunc("GET /v1/node/unregistered", jsonHandler(b, func(r *http.Request) (any, error) { return b.Registrar.Unregistered(r.Context()) }))
	mux.HandleFunc("POST /v1/node/unregistered/{vm}", jsonHandler(b, func(r *http.Request) (any, error) {
		var in Registration
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Registrar.Register(r.Context(), r.PathValue("vm"), in)
	}))
	mux.HandleFunc("GET /v1/cluster", jsonHandler(b, func(r *http.Request) (any, error) { return b.Clusters.Cluster(r.Context()) }))
	mux.HandleFunc("POST /v1/cluster/init", jsonHandler(b, func(r *http.Request) (any, error) {
		var in struct{ Name string }
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Clusters.Init(r.Context(), in.Name)
	}))
	mux.HandleFunc("POST /v1/cluster/token", jsonHandler(b, func(r *http.Request) (any, error) { return b.Clusters.NewToken(r.Context()) }))
	mux.HandleFunc("POST /v1/cluster/join", jsonHandler(b, func(r *http.Request) (any, error) {
		var in struct{ Addr, Token string }
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Clusters.Join(r.Context(), in.Addr, in.Token)
	}))
	mux.HandleFunc("DELETE /v1/cluster", jsonHandler(b, func(r *http.Request) (any, error) { return nil, b.Clusters.Leave(r.Context()) }))
	mux.HandleFunc("PUT /v1/cluster/mode", jsonHandler(b, func(r *http.Request) (any, error) {
		var in ModeChange
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Thirds.SetMode(r.Context(), in)
	}))
	mux.HandleFunc("PUT /v1/cluster/lease", jsonHandler(b, func(r *http.Request) (any, error) {
		var in LeaseChange
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Thirds.SetLease(r.Context(), in)
	}))
	mux.HandleFunc("POST /v1/cluster/fence/check", jsonHandler(b, func(r *http.Request) (any, error) { return b.Thirds.CheckFence(r.Context()) }))
	mux.HandleFunc("POST /v1/witness", jsonHandler(b, func(r *http.Request) (any, error) {
		var in struct{ Addr, Token string }
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return b.Witnesses.AddWitness(r.Context(), in.Addr, in.Token)
	}))
	mux.HandleFunc("DELETE /v1/witness", jsonHandler(b, func(r *http.Request) (any, error) { return nil, b.Witnesses.RemoveWitness(r.Context()) }))
}

func (b *Backend) machineRoutes(mux *routeMux) {
	mux.HandleFunc("GET /v1/vms", jsonHandler(b, func(r *http.Request) (any, error) { return b.Machines.List(r.Context()) }))
	mux.HandleFunc("POST /v1/vms", jsonHandler(b, func(r *http.Request) (any, error) {
		body, err := readBody(r)
		if err != nil {
			return nil, err
		}
		spec, err := vm.ParseSpec(body)
		if err != nil {
			return nil, err
		}
		return b.Machines.Create(r.Context(), spec, isForced(r))
	}))
	mux.HandleFunc("GET /v1/vms/{vm}", b.forwardToOwner(jsonHandler(b, func(r *http.Request) (any, error) {
		return b.Machines.Show(r.Context(), r.PathValue("vm"))
	})))
	mux.HandleFunc("PATCH /v1/vms/{vm}", b.forwardToOwner(jsonHandler(b, func(r *http.Request) (any, error) {
		body, err := readBody(r)
		if err != nil {
			return nil, err
		}
		return b.Machines.Change(r.Context(), r.PathValue("vm"), body, isForced(r))
	})))
	mux.HandleFunc("DELETE /v1/vms/{vm}", b.forwardToOwner(jsonHandler(b, b.removeVM)))
	mux.HandleFunc("DELETE /v1/vms/{vm}/kept/{epoch}", jsonHandler(b, func(r *http.Request) (any, error) {
		epoch, err := strconv.ParseUint(r.PathValue("epoch"), 10, 64)
		if err != nil {
			return nil, Errorf(Usage, "epoch %q is not a number", r.PathValue("epoch"))
		}
		return nil, b.Machines.RemoveKept(r.Context(), r.PathValue("vm"), epoch, r.URL.Query().Get("here") == "true")
	}))
	for _, verb := range []Verb{Start, Stop, Kill, Reset, Pause, Unpause} {
		mux.HandleFunc("POST /v1/vms/{vm}/"+string(verb), b.forwardToOwner(jsonHandler(b, func(r *http.Request) (any, error) {
			timeout, err := seconds(r, "timeout")
			if err != nil {
				return nil, err
			}
			return b.Operator.Act(r.Context(), r.PathValue("vm"), verb, Option{Bound: timeout, Force: isForced(r)})
		})))
	}
	mux.HandleFunc("POST /v1/vms/{vm}/disks/{disk}/resize", b.forwardToOwner(jsonHandler(b, b.resizeDisk)))
	mux.HandleFunc("POST /v1/vms/{vm}/disks/{disk}/move", b.forwardToOwner(b.moveDisk))
	mux.HandleFunc("POST /v1/vms/{vm}/export-kept", b.exportKept)
	mux.HandleFunc("POST /v1/vms/{vm}/verify", b.forwardToOwner(b.verify))
	mux.HandleFunc("POST /v1/vms/{vm}/migrate", b.forwardToOwner(b.migrate))
	mux.HandleFunc("POST /v1/vms/{vm}/try-ft", b.forwardToOwner(b.measureFT))
	mux.HandleFunc("POST /v1/vms/{vm}/console", b.forwardToOwner(b.console))
	mux.HandleFunc("POST /v1/vms/{vm}/screen", b.forwardToOwner(b.console))
	mux.HandleFunc("GET /v1/vms/{vm}/logs", b.forwardToOwner(b.logs))
}

func (b *Backend) promote(r *http.Request) (any, error) {
	var in struct {
		ConfirmPeerOff bool `json:"confirm_peer_off"`
	}
	if err := readJSON(r, &in); err != nil {
		return nil, err
	}
	return b.Operator.Promote(r.Context(), r.PathValue("vm"), in.ConfirmPeerOff)
}

// jsonHandler returns a handler that calls serve and encodes the result as JSON.
func jsonHandler(b *Backend, serve func(*http.Request) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		value, err := serve(r)
		if err == nil {
			value, err = paginate(r, value)
		}
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		if value == nil {
			value = struct{}{}
		}
		body, err := json.Marshal(value)
		if err != nil {
			b.writeError(w, r, Errorf(Failed, "encode the answer: %v", err))
			return
		}
		w.Header().Set("Content-Type", "application/json")
		if _, err := w.Write(append(body, '\n')); err != nil {
			b.Log.Debug("reply not delivered", "path", r.URL.Path, "error", err)
		}
	}
}

// jsonBodyHandler is like jsonHandler, but first decodes the JSON request body into a T.
func jsonBodyHandler[T any](b *Backend, serve func(*http.Request, T) (any, error)) http.HandlerFunc {
	return jsonHandler(b, func(r *http.Request) (any, error) {
		var in T
		if err := readJSON(r, &in); err != nil {
			return nil, err
		}
		return serve(r, in)
	})
}

func (b *Backend) writeError(w http.ResponseWriter, r *http.Request, err error) {
	e := AsError(err)
	if r.Context().Err() != nil { // either the client is gone or the agent is stopping
		e = Errorf(Unreachable, "%s %s: the agent is stopping", r.Method, r.URL.Path)
	}
	if errors.Is(err, vm.ErrBadSpec) {
		e = &Error{Code: Usage, Message: err.Error()}
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(e.Code.httpStatus())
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
	if err := parse.CheckDocumentSize(body); err != nil {
		return Errorf(Usage, "read the request: %v", err)
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(v); err != nil {
		return Errorf(Usage, "read the request: %v", err)
	}
	if _, err := decoder.Token(); !errors.Is(err, io.EOF) {
		return Errorf(Usage, "read the request: there is text after the JSON object")
	}
	return nil
}

func isForced(r *http.Request) bool { return r.URL.Query().Get("force") == "true" }

func seconds(r *http.Request, name string) (time.Duration, error) {
	text := r.URL.Query().Get(name)
	if text == "" {
		return 0, nil
	}
	value, err := strconv.ParseFloat(text, 64)
	if err != nil || !(value >= 0 && value <= 86400) {
		return 0, Errorf(Usage, "%s: %q is not a number of seconds from 0 to 86400", name, text)
	}
	return time.Duration(value * float64(time.Second)), nil
}
