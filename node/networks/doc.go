// Package networks joins the two halves of each network between guests alone: the agents pass its
// frames to each other, encrypted as all that they say. Frames are dropped where a switch would.
package networks
