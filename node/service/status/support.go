package status

import (
	"context"
	"runtime/pprof"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/node/service"
	"vmctl/node/service/devices"
	"vmctl/node/service/storage"
	"vmctl/node/support"
	"vmctl/vm/network"
	"vmctl/vm/redact"
	"vmctl/vm/specs"
)

// Config is the agent's configuration. All of it can be marshalled as YAML.
type Config interface {
	WithoutSecrets() (map[string]any, error)
}

// Support collects this host's diagnostics, without secrets. It implements api.SupportReporter.
type Support struct {
	service.Base
	config        Config
	devices       *devices.Service
	storage       *storage.Service
	status        *Service
	backupTargets func(context.Context) ([]api.BackupTarget, error)
	selftests     api.Selftester
}

// NewSupport returns a Support.
func NewSupport(base service.Base, config Config, devices *devices.Service, storage *storage.Service, status *Service,
	backupTargets func(context.Context) ([]api.BackupTarget, error), selftests api.Selftester,
) *Support {
	return &Support{Base: base, config: config, devices: devices, storage: storage, status: status, backupTargets: backupTargets, selftests: selftests}
}

const (
	supportEvents  = 5000
	supportTimeout = 45 * time.Second
)

// ExamineHost implements api.SupportReporter.
func (s *Support) ExamineHost(ctx context.Context) (findings []api.Finding) {
	places := doctor.SecretPlaces{Pools: s.storage.PoolLocations(), Problems: map[string]string{}, Disks: s.storage.DisksOutsidePools()}
	for _, p := range s.storage.LocalPools() {
		places.Problems[p.Name] = p.Problem
	}
	if settings, err := s.config.WithoutSecrets(); err == nil {
		places.RuntimeDir, _ = settings["runtime-dir"].(string)
	}
	sectors := SectorFindings(ctx, s.storage.LocalPools(), places.Disks)

	var guests []specs.Spec
	for _, g := range s.Guests.ListInvolved() {
		guests = append(guests, g.Spec())
	}
	host := doctor.ExamineHost(ctx, guests...)
	return viewFindings(slices.Concat(host, sectors, doctor.CheckStopOrder(ctx, places.Pools), doctor.CheckEncryption(ctx, places)))
}

// Bridges implements api.SupportReporter.
func (s *Support) Bridges() ([]string, error) {
	names, err := network.Bridges()
	slices.Sort(names)
	return slices.DeleteFunc(append([]string{}, names...), func(name string) bool { return strings.HasPrefix(name, specs.PrivateBridgePrefix) }), err
}

// SupportReport implements api.SupportReporter.
func (s *Support) SupportReport(ctx context.Context) api.SupportReport {
	ctx, cancel := context.WithTimeout(ctx, supportTimeout)
	defer cancel()
	report := support.OfHost(ctx)
	add := func(name string) func(any, error) {
		return func(value any, err error) { report.AddJSON(name+".json", value, err) }
	}
	add("status")(s.status.Status(ctx))
	add("ha")(s.status.HA(ctx))
	add("events")(s.recentEvents(ctx))
	add("devices")(s.devices.ListDevices(ctx, false))
	add("config")(s.config.WithoutSecrets())
	config, _ := yaml.Marshal(s.config)
	secrets := redact.FindSecrets(string(config))
	for _, g := range s.Guests.List() {
		spec := g.Spec()
		add("guests/"+spec.Name+"/spec")(spec, nil)
		add("guests/"+spec.Name+"/local")(g.State().LocalState(), nil)
		report.AddFile("guests/"+spec.Name+"/qemu.log", g.Layout.QEMULogPath())
		secrets = append(secrets, spec.Append)
	}
	add("doctor")(s.ExamineHost(ctx), nil)
	add("selftest")(s.selftests.LastSelftest(ctx))
	add("backup-targets")(s.backupTargets(ctx))
	var stacks strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&stacks, 1) // a strings.Builder does not fail
	report["goroutines.txt"] = stacks.String()
	report.Redact(secrets)
	return api.SupportReport{Files: report}
}

// recentEvents returns the newest events.
func (s *Support) recentEvents(ctx context.Context) (list []api.Event, _ error) {
	for event, err := range s.status.Events(ctx, api.EventFilter{}) {
		if err != nil {
			return nil, err
		}
		list = append(list[max(0, len(list)-supportEvents+1):], event)
	}
	return list, nil
}
