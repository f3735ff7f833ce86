from django.db.models import F

from outlast import Refuse
from outlast.django import Service
from seats.models import Booking, Show, Ticket

seats = Service("seats", using="default")


@seats.operation
def book(branch, order: str, show: str, count: int) -> int:
    shows = Show.objects.filter(name=show)
    if not shows.filter(free_seats__gte=count).update(free_seats=F("free_seats") - count):
        raise Refuse("sold_out")
    return Booking.objects.create(order=order, show=shows.get(), count=count).pk


@book.undo  # the compensation; `done` is the result of `book`
def unbook(branch, done: int) -> None:
    # This can run days later, after someone has renamed the show, or changed or cancelled the booking.
    if booking := Booking.objects.select_for_update().filter(pk=done).first():
        Show.objects.filter(pk=booking.show_id).update(free_seats=F("free_seats") + booking.count)
        booking.delete()


@seats.on("order.paid")
def issue_tickets(branch, order: str) -> None:
    booking = Booking.objects.get(order=order)
    Ticket.objects.bulk_create(Ticket(booking=booking) for _ in range(booking.count))
