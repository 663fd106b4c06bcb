package web

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"time"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// The handlers of this file run, for a page, the sequences of API calls that the command line runs for a terminal.

// warningsHeader has the warnings about a download, as a URL query that repeats the key "text".
const warningsHeader = "Vmctl-Warnings"

// readRequest decodes a small JSON body. If that fails, it sends the refusal and returns false.
func readRequest(w http.ResponseWriter, r *http.Request, into any) bool {
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 4096))
	if err == nil {
		err = parse.DecodeJSON(body, into)
	}
	if err != nil {
		writeError(w, http.StatusBadRequest, api.Errorf(api.Usage, "read the request: %v", err))
	}
	return err == nil
}

// drillProgress is one line of the response to a drill.
type drillProgress struct {
	Phase string     `json:"phase,omitempty"`
	Drill api.Drill  `json:"drill,omitzero"`
	Error *api.Error `json:"error,omitempty"`
}

func (s *Server) runDrill(w http.ResponseWriter, r *http.Request, _ Principal) {
	var options struct {
		Abrupt bool `json:"abrupt"`
		Stay   bool `json:"stay"`
	}
	if !readRequest(w, r, &options) {
		return
	}

	agent := s.agentClient()
	defer agent.Close()

	// The guest must return even if the page is closed, so neither the request's end nor a failed write stops the drill.
	w.Header().Set("Content-Type", "application/x-ndjson")
	send := func(line drillProgress) {
		_ = json.NewEncoder(w).Encode(line)
		_ = http.NewResponseController(w).Flush()
	}
	drill, err := agent.RunDrill(context.WithoutCancel(r.Context()), r.PathValue("vm"), api.DrillPlan{
		DrillOptions: api.DrillOptions{Abrupt: options.Abrupt},
		Stay:         options.Stay,
		IfGuest:      r.Header.Get(api.IfGuestHeader),
		OnFailover: func(drill api.Drill) error {
			send(drillProgress{Phase: "failed-over", Drill: drill})
			return nil
		},
		OnMigration: func(api.Migration) error { return nil },
	})
	if err != nil {
		send(drillProgress{Error: api.AsError(err)})
		return
	}
	send(drillProgress{Phase: "done", Drill: drill})
}

func (s *Server) serveSupportArchive(w http.ResponseWriter, r *http.Request, _ Principal) {
	ctx, cancel := context.WithTimeout(r.Context(), api.SupportArchiveTimeout)
	defer cancel()
	agent := s.agentClient()
	defer agent.Close()

	var archive api.SupportArchive
	site, err := agent.HA(ctx)
	if err == nil {
		archive, err = agent.SupportArchive(ctx, site)
	}
	if err != nil {
		writeError(w, http.StatusBadGateway, api.AsError(err))
		return
	}

	name := api.SupportArchiveName(time.Now())
	w.Header().Set("Content-Type", "application/gzip")
	w.Header().Set("Content-Disposition", "attachment; filename="+name+".tar.gz")
	w.Header().Set(warningsHeader, url.Values{"text": archive.Warnings}.Encode())
	_ = archive.WriteTarGz(w, name) // a write error cannot be reported to the client
}
