package api

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
)

// UpgradeOptions describes a rolling upgrade of a site.
type UpgradeOptions struct {
	To      string `json:"to,omitempty"`      // a version; with System, the default is the newest one that a host runs
	Package string `json:"package,omitempty"` // the SHA-256 of an uploaded package; the default is the hosts' package sources
	System  bool   `json:"system,omitempty"`  // also drain each host, upgrade all its packages, and reboot it
	Name    string `json:"name,omitempty"`    // tells rollouts of the same version apart
	Window  string `json:"window,omitempty"`  // a calendar expression
	// ConfirmUnlocks allows System on hosts that may ask for a passphrase when they boot.
	ConfirmUnlocks bool `json:"confirm_unlocks,omitempty"`

	// A time of 0 means the default.
	WindowSeconds  float64 `json:"window_seconds,omitempty"`
	SoakSeconds    float64 `json:"soak_seconds,omitempty"`    // for which the site must be PROTECTED after each host
	TimeoutSeconds float64 `json:"timeout_seconds,omitempty"` // of each step
}

// Values of Upgrade.State.
const (
	UpgradeNone     = "none"
	UpgradeRunning  = "running"
	UpgradePaused   = "paused"
	UpgradeHalted   = "halted"
	UpgradeFinished = "finished"
	UpgradeDropped  = "dropped"
)

// Upgrade is a site's latest plan.
type Upgrade struct {
	State           string         `json:"state"`
	Reason          string         `json:"reason,omitempty"` // of a halt
	PausedByRollout bool           `json:"paused_by_rollout,omitempty"`
	ID              string         `json:"id,omitempty"`
	Started         *Time          `json:"started,omitempty"`
	Options         UpgradeOptions `json:"options"`
	Stages          []string       `json:"stages,omitempty"` // the versions that are installed in turn
	Hosts           []HostUpgrade  `json:"hosts"`
	// NextWindows has the times at which the window of an unfinished plan opens, beginning with one that is open now.
	NextWindows []Time `json:"next_windows,omitempty"`
}

// HostUpgrade is one host's part of an upgrade. If the host is silent, it is the last known one.
type HostUpgrade struct {
	Node    string `json:"node"`
	Version string `json:"version"` // of the running agent
	Silent  bool   `json:"silent,omitempty"`
	Unfit   string `json:"unfit,omitempty"` // why it cannot follow a plan
	// Encrypted names a volume for which the host may ask for a passphrase when it boots.
	Encrypted string `json:"encrypted,omitempty"`

	Revision string `json:"revision,omitempty"` // of the plan that it has
	Plan     string `json:"plan,omitempty"`     // the ID of the plan that the other fields belong to
	Stage    int    `json:"stage"`
	Step     string `json:"step,omitempty"`
	HasTurn  bool   `json:"has_turn,omitempty"`
	Waiting  string `json:"waiting,omitempty"`
	Halt     string `json:"halt,omitempty"`
	Attempt  int    `json:"attempt,omitempty"` // in which it has halted the plan

	KeptBack []string `json:"kept_back,omitempty"` // the packages that an upgrade of the system has not brought up to date
}

// UpgradePause holds the parameters of a pause.
type UpgradePause struct {
	Drop      bool `json:"drop,omitempty"`       // give the plan up
	ByRollout bool `json:"by_rollout,omitempty"` // another site has failed, and a repeated rollout resumes this one
}

// UpgradePackage identifies an uploaded package.
type UpgradePackage struct {
	SHA256 string `json:"sha256"`
}

// MaxPackageBytes limits the size of an uploaded package.
const MaxPackageBytes = 200 << 20

const packageUploadPath = "/v1/upgrade/package"

func (b *Backend) showUpgrade(r request) (Upgrade, error) { return b.Upgrader.Status(r.Context()) }

func (b *Backend) showHostUpgrade(r request) (HostUpgrade, error) {
	return b.Upgrader.HostStatus(r.Context(), r.flag("check"))
}

func (b *Backend) uploadPackage(r request) (UpgradePackage, error) {
	if r.ContentLength > MaxPackageBytes {
		return UpgradePackage{}, Errorf(Usage, "upload the package: it is larger than %d MiB", MaxPackageBytes>>20)
	}
	return b.Upgrader.Receive(r.Context(), http.MaxBytesReader(nil, r.Body, MaxPackageBytes))
}

func (b *Backend) startUpgrade(r request, options UpgradeOptions) (Upgrade, error) {
	return b.Upgrader.Start(r.Context(), options)
}

func (b *Backend) pauseUpgrade(r request, options UpgradePause) (Upgrade, error) {
	return b.Upgrader.Pause(r.Context(), options)
}

func (b *Backend) resumeUpgrade(r request) (Upgrade, error) { return b.Upgrader.Resume(r.Context()) }

// Upgrade returns the site's latest plan.
func (c *Client) Upgrade(ctx context.Context) (out Upgrade, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/upgrade", nil, &out)
}

// HostUpgrade returns the node's own part of the plan.
func (c *Client) HostUpgrade(ctx context.Context, check bool) (out HostUpgrade, err error) {
	return out, c.call(ctx, http.MethodGet, fmt.Sprint("/v1/upgrade/host?check=", check), nil, &out)
}

// UploadPackage stores a package on the node, for a plan that is then started on the same node.
func (c *Client) UploadPackage(ctx context.Context, file *io.SectionReader) (out UpgradePackage, err error) {
	header := http.Header{"Content-Length": {strconv.FormatInt(file.Size(), 10)}}
	response, err := c.open(ctx, http.MethodPut, packageUploadPath, io.NewSectionReader(file, 0, file.Size()), header)
	if err != nil {
		return out, err
	}
	defer response.Body.Close()
	return out, c.decode(response.Body, &out)
}

// StartUpgrade stores a plan, which the site then follows by itself. It first uploads the package file, unless that is nil.
func (c *Client) StartUpgrade(ctx context.Context, options UpgradeOptions, file *io.SectionReader) (out Upgrade, err error) {
	if file != nil {
		uploaded, err := c.UploadPackage(ctx, file)
		if err != nil {
			return out, err
		}
		options.Package = uploaded.SHA256
	}
	return out, c.call(ctx, http.MethodPost, "/v1/upgrade", options, &out)
}

// PauseUpgrade lets no further host begin.
func (c *Client) PauseUpgrade(ctx context.Context, options UpgradePause) (out Upgrade, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/upgrade/pause", options, &out)
}

// ResumeUpgrade continues a paused or halted plan.
func (c *Client) ResumeUpgrade(ctx context.Context) (out Upgrade, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/upgrade/resume", nil, &out)
}
