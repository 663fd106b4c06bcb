package api

import (
	"cmp"
	"encoding/json"
	"net/http"
	"net/url"
	"reflect"
	"strconv"
	"strings"

	"vmctl/vm/parse"
)

// request is an HTTP request as a route's handler sees it.
type request struct {
	*http.Request
	// query returns a URL query parameter. Handlers must read parameters only through this
	// function, so that a test can check that Routes declares each parameter that a handler reads.
	query func(name string) string
}

// guest returns the name of the guest in the request's path.
func (r request) guest() string { return r.PathValue("vm") }

// flag returns a boolean query parameter.
func (r request) flag(name string) bool { return r.query(name) == "true" }

// fromPeer reports whether another node's agent sent the request.
func (r request) fromPeer() bool { return r.Header.Get(forwardedHeader) != "" }

// empty is the body type of a request without a body, and of a response that is just {}.
type empty struct{}

// responseFormat is the encoding of a successful response.
type responseFormat int

const (
	jsonValue       responseFormat = iota
	jsonLines                      // one JSON object per line
	octetStream                    // raw bytes
	protocolUpgrade                // a bidirectional byte stream
)

// endpoint is a route's handler together with the types of its request and response bodies. The
// constructors in this file derive the types from the handler's signature, so the OpenAPI document
// cannot differ from what the handler accepts and returns.
type endpoint struct {
	serve   func(*Backend, http.ResponseWriter, request)
	in, out reflect.Type // nil if there is no JSON body
	format  responseFormat

	forwarded bool                                 // the request is forwarded to the node that owns the guest
	longLived bool                                 // the response is a long-lived stream, which has its own concurrency limit
	nodeFor   func(*Backend, *http.Request) string // the node to which the request is forwarded; may be nil
}

// bodyType returns the reflect.Type of T. It returns nil for the placeholder type empty, which
// stands for no body.
func bodyType[T any]() reflect.Type {
	if t := reflect.TypeFor[T](); t != reflect.TypeFor[empty]() {
		return t
	}
	return nil
}

// decodeBody decodes the JSON request body. It reads nothing if In is the placeholder type empty,
// which stands for no body.
func decodeBody[In any](r request) (in In, err error) {
	if bodyType[In]() != nil {
		err = readJSON(r.Request, &in)
	}
	return in, err
}

// returnsJSON returns an endpoint that responds with the handler's result.
func returnsJSON[Out any](handle func(*Backend, request) (Out, error)) endpoint {
	return exchangesJSON(func(b *Backend, r request, _ empty) (Out, error) { return handle(b, r) })
}

// exchangesJSON is like returnsJSON, but first decodes the request body for the handler.
func exchangesJSON[In, Out any](handle func(*Backend, request, In) (Out, error)) endpoint {
	return endpoint{in: bodyType[In](), out: bodyType[Out](), serve: func(b *Backend, w http.ResponseWriter, r request) {
		var out any
		in, err := decodeBody[In](r)
		if err == nil {
			out, err = handle(b, r, in)
		}
		if err == nil {
			ReportJobResult(r.Context(), out)
			out, err = paginate(r, out)
		}
		if err != nil {
			b.writeError(w, r.Request, err)
			return
		}
		b.writeJSON(w, r.Request, out)
	}}
}

// reportsProgress returns an endpoint that decodes the request body, and responds with the handler's
// progress updates followed by its result.
func reportsProgress[In, Out any](handle func(*Backend, request, In, func(Out)) (Out, error)) endpoint {
	return endpoint{in: bodyType[In](), out: bodyType[Out](), format: jsonLines, serve: func(b *Backend, w http.ResponseWriter, r request) {
		in, err := decodeBody[In](r)
		if err != nil {
			b.writeError(w, r.Request, err)
			return
		}
		streamProgress(b, w, r.Request, func(onProgress func(Out)) (Out, error) { return handle(b, r, in, onProgress) })
	}}
}

// streams returns an endpoint whose handler writes the response itself, possibly for as long as the
// client stays connected. Out is the type of one line of a jsonLines response. For other formats,
// pass the placeholder type empty.
func streams[Out any](format responseFormat, handle func(*Backend, http.ResponseWriter, request)) endpoint {
	return endpoint{out: bodyType[Out](), format: format, longLived: true, serve: handle}
}

// parsing returns e with In as the request body type that the OpenAPI document shows. It is for
// handlers that parse the body themselves, whose signatures do not reveal that type.
func parsing[In any](e endpoint) endpoint {
	e.in = bodyType[In]()
	return e
}

// onOwner returns e, marked so that its requests are forwarded to the node that owns the
// guest that the URL path names.
func onOwner(e endpoint) endpoint {
	e.forwarded = true
	return e
}

// handler binds the route's endpoint to a backend.
func (e Route) handler(b *Backend) http.HandlerFunc {
	local := SuperviseUpload(func(w http.ResponseWriter, r *http.Request) { e.serve(b, w, request{r, r.URL.Query().Get}) })
	if e.ChangesState() && !e.longLived {
		local = b.asJob(e.summary, e.Role, local)
	}
	if strings.Contains(e.Pattern, "{vm}") {
		local = b.ifGuestFits(local)
	}
	if e.forwarded {
		local = b.forwardToOwner(local)
	}
	if e.nodeFor != nil {
		local = b.forwardToChosen(e.nodeFor, local)
	}
	local = b.takeOverFirst(e.Pattern, local)
	return func(w http.ResponseWriter, r *http.Request) {
		query, err := e.CanonicalQuery(r.URL.Query())
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		r = r.Clone(r.Context())
		r.URL.RawQuery = query.Encode()
		local(w, r)
	}
}

// CanonicalQuery writes the route's switches as true or false, and refuses one that is neither. Otherwise dry_run=True would not be a dry run.
func (e Route) CanonicalQuery(query url.Values) (url.Values, error) {
	for name := range strings.FieldsSeq(e.query) {
		if name, isSwitch := strings.CutSuffix(name, "?"); isSwitch && query.Get(name) != "" {
			on, err := parse.Bool(cmp.Or(map[string]string{"0": "false", "1": "true"}[query.Get(name)], query.Get(name)))
			if err != nil {
				return query, Errorf(Usage, "%s: %v", name, err)
			}
			query.Set(name, strconv.FormatBool(on))
		}
	}
	return query, nil
}

func (b *Backend) writeJSON(w http.ResponseWriter, r *http.Request, value any) {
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
