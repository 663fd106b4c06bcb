// Package balance collects the load data for ha/scheduler, and migrates the guest that the scheduler picks. Only the
// reachable node whose name sorts first does so. All nodes run the load-balanced services.
package balance
