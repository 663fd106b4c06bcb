package node

import (
	"context"
	"runtime/pprof"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/node/service"
	"vmctl/node/support"
	"vmctl/vm/redact"
)

const (
	supportEvents  = 5000
	supportTimeout = 45 * time.Second
)

// ExamineHost implements api.SupportReporter.
func (n *Node) ExamineHost(ctx context.Context) (findings []api.Finding) {
	for _, f := range append(doctor.ExamineHost(ctx), doctor.CheckStopOrder(ctx, n.poolLocations())...) {
		findings = append(findings, api.Finding{Grade: string(f.Grade), Subject: f.Subject, Found: f.Found, Advice: f.Advice})
	}
	return findings
}

// SupportReport implements api.SupportReporter.
func (n *Node) SupportReport(ctx context.Context) api.SupportReport {
	ctx, cancel := context.WithTimeout(ctx, supportTimeout)
	defer cancel()
	report := support.OfHost(ctx)
	add := func(name string) func(any, error) {
		return func(value any, err error) { report.AddJSON(name+".json", value, err) }
	}
	add("status")(n.commands.Status(ctx))
	add("ha")(n.commands.HA(ctx))
	add("events")(n.recentEvents(ctx))
	add("devices")(service.HostDeviceService{Commands: n.commands}.ListDevices(ctx, false))
	add("config")(n.configWithoutSecrets())
	config, _ := yaml.Marshal(n.config)
	secrets := redact.FindSecrets(string(config))
	for _, g := range n.guests.List() {
		spec := g.Spec()
		add("guests/"+spec.Name+"/spec")(spec, nil)
		add("guests/"+spec.Name+"/local")(g.State().LocalState(), nil)
		report.AddFile("guests/"+spec.Name+"/qemu.log", g.Layout.QEMULogPath())
		secrets = append(secrets, spec.Append)
	}
	add("doctor")(n.ExamineHost(ctx), nil)
	add("backup-targets")(n.backups.Places(ctx))
	var stacks strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&stacks, 1) // a strings.Builder does not fail
	report["goroutines.txt"] = stacks.String()
	report.Redact(secrets)
	return api.SupportReport{Files: report}
}

// configWithoutSecrets leaves out the fence device's options and the notification targets, in which any value can
// be a credential.
func (n *Node) configWithoutSecrets() (settings map[string]any, err error) {
	text, err := yaml.Marshal(n.config)
	if err == nil {
		err = yaml.Unmarshal(text, &settings)
	}
	if delete(settings, "notify"); err == nil && n.config.Fence != nil {
		settings["fence"] = n.config.Fence.Agent
	}
	return settings, err
}

// recentEvents returns the newest events.
func (n *Node) recentEvents(ctx context.Context) (list []api.Event, _ error) {
	for event, err := range n.commands.Events(ctx, api.EventFilter{}) {
		if err != nil {
			return nil, err
		}
		list = append(list[max(0, len(list)-supportEvents+1):], event)
	}
	return list, nil
}
