package components

import (
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/pool"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/devices"
	"vmctl/node/service/disks"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/membership"
	"vmctl/node/service/site"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/store"
)

// Services holds the parts of one agent.
type Services struct {
	service.Base
	DB       *store.DB
	Core     *lease.Driver
	Planner  *guest.StartPlanner
	Settings *site.Settings

	Hardware   *hardware.Service
	Capacity   *capacity.Service
	Devices    *devices.Service
	Storage    *storage.Service
	Membership *membership.Service
	Reporter   *membership.Reporter
	Tiebreaker *membership.Tiebreaker
	Topology   *topology.Service
	Viewer     *status.Viewer
	Status     *status.Service
	Creator    *guests.Creator
	Editor     *guests.Editor
	Power      *guests.Power
	Remover    *guests.Remover
	Disks      *disks.Editor
	Converter  *disks.Converter
	Pools      *pool.Manager
}
