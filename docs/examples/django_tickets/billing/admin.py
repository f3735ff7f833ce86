from django.contrib import admin

from billing.models import Approval
from outlast.django import client


@admin.register(Approval)
class ApprovalAdmin(admin.ModelAdmin):
    list_display = ["question", "gid"]
    readonly_fields = ["question", "gid"]
    actions = ["approve", "refuse"]

    def has_add_permission(self, request):
        return False

    def has_delete_permission(self, request, obj=None):
        return False  # the saga would keep waiting, with its seats booked

    @admin.action(permissions=["change"])
    def approve(self, request, queryset):
        for approval in queryset:
            client.complete(approval.gid, "approval", {"by": request.user.get_username()})
            txn = client.get(approval.gid, wait="decided")
            if txn.aborted:  # the charge follows the approval, and can be refused
                self.message_user(request, f"The order {txn.gid} has failed: {txn.reason}", level="error")

    @admin.action(permissions=["change"])
    def refuse(self, request, queryset):
        for approval in queryset:
            client.complete(approval.gid, "approval", refused=f"refused by {request.user.get_username()}")
