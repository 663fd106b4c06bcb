package api

import (
	"context"
	"io"
	"net/http"
	"net/url"
)

// DRClient is the client for disaster recovery. Site, which may be empty, tells guests of the same name apart.
type DRClient struct {
	*Client
	Site string
}

// Status describes the replicated guests and the other sites.
func (c DRClient) Status(ctx context.Context) (out DRStatus, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/dr", nil, &out)
}

func sitePath(kind, name string) (string, error) {
	if name == "" || name == "." || name == ".." { // in a URL path, such a name would address a different API call
		return "", Errorf(Usage, "%q is not the name of a site", name)
	}
	return "/v1/dr/" + kind + "/" + url.PathEscape(name), nil
}

func (c DRClient) callSite(ctx context.Context, method, kind, name string, in, out any) error {
	path, err := sitePath(kind, name)
	if err != nil {
		return err
	}
	return c.call(ctx, method, path, in, out)
}

// Accept adds or changes a source.
func (c DRClient) Accept(ctx context.Context, source string, options DRAcceptOptions) (out DRSource, err error) {
	return out, c.callSite(ctx, http.MethodPut, "sources", source, options, &out)
}

// Seed makes backups the base of a source's first transfers.
func (c DRClient) Seed(ctx context.Context, source string, options DRSeedOptions, onProgress func(DRProgress) error) (DRProgress, error) {
	path, err := sitePath("sources", source)
	if err != nil {
		return DRProgress{}, err
	}
	return requireDRDone(streamCall(ctx, c.Client, path+"/seed", "seed "+source, options, onProgress))
}

// AddSite adds a site to replicate to.
func (c DRClient) AddSite(ctx context.Context, site string, options DRSiteOptions) (out DRSite, err error) {
	return out, c.callSite(ctx, http.MethodPut, "sites", site, options, &out)
}

// RemoveSite removes a site or a source.
func (c DRClient) RemoveSite(ctx context.Context, site string) error {
	return c.callSite(ctx, http.MethodDelete, "sites", site, nil, nil)
}

func (c DRClient) verb(name string) string {
	return "/" + name + "?" + url.Values{"site": {c.Site}}.Encode()
}

// Enable begins or changes a guest's replication.
func (c DRClient) Enable(ctx context.Context, guestName string, options DREnableOptions) (out DRGuest, err error) {
	return out, c.callVM(ctx, http.MethodPost, "dr/guests", guestName, "/enable", options, &out)
}

// Disable ends a guest's replication.
func (c DRClient) Disable(ctx context.Context, guestName string, options DRDisableOptions) error {
	return c.callVM(ctx, http.MethodPost, "dr/guests", guestName, c.verb("disable"), options, nil)
}

// Points lists a guest's recovery points, oldest first.
func (c DRClient) Points(ctx context.Context, guestName string) (out []DRPoint, err error) {
	return out, c.callVM(ctx, http.MethodGet, "dr/guests", guestName, c.verb("points"), nil, &out)
}

// ConfirmNotPromoted lets a guest's next start pass if the other site does not answer.
func (c DRClient) ConfirmNotPromoted(ctx context.Context, guestName string) error {
	return c.callVM(ctx, http.MethodPost, "dr/guests", guestName, "/confirm-not-promoted", nil, nil)
}

// Test starts guests from their points on a closed network.
func (c DRClient) Test(ctx context.Context, guestName string, options DRTestOptions, onProgress func(DRProgress) error) (DRProgress, error) {
	return c.stream(ctx, "test", guestName, options, onProgress)
}

// Promote starts another site's guests here.
func (c DRClient) Promote(ctx context.Context, guestName string, options DRPromoteOptions, onProgress func(DRProgress) error) (DRProgress, error) {
	return c.stream(ctx, "promote", guestName, options, onProgress)
}

// Move moves a guest between two working sites.
func (c DRClient) Move(ctx context.Context, guestName string, options DRMoveOptions, onProgress func(DRProgress) error) (DRProgress, error) {
	return c.stream(ctx, "move", guestName, options, onProgress)
}

func (c DRClient) stream(ctx context.Context, verb, guestName string, options any, onProgress func(DRProgress) error) (DRProgress, error) {
	path, err := resourcePath("dr/guests", guestName, c.verb(verb))
	if err != nil {
		return DRProgress{}, err
	}
	return requireDRDone(streamCall(ctx, c.Client, path, verb+" "+guestName, options, onProgress))
}

func requireDRDone(last DRProgress, err error) (DRProgress, error) {
	if err == nil && last.Phase != DRDone {
		err = Errorf(Unreachable, "the agent stopped reporting the progress").WithHint("See `vmctl dr status` and `vmctl events`.")
	}
	return last, err
}

// OpenSession connects to another site as a source.
func (c DRClient) OpenSession(ctx context.Context, purpose DRPurpose, guestUUID string) (io.ReadWriteCloser, error) {
	query := url.Values{"purpose": {string(purpose)}, "guest": {guestUUID}}
	return c.openUpgraded(ctx, http.MethodGet, "/v1/dr/session?"+query.Encode(), drProtocol)
}

// Attach attaches a stored disk to a guest, read-only.
func (c DeviceClient) Attach(ctx context.Context, guestName string, options AttachOptions) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, "/attachments", options, &out)
}
